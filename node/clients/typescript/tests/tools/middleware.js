import { Mesh } from "rolecast";
import exercise from "./exercise.js";

export const config = { matcher: "/middleware" };

export async function middleware() {
  return new Response(`${globalThis.EdgeRuntime}: ${await exercise(Mesh)}`);
}
