import { Mesh } from "rolecast";
import exercise from "../exercise.js";

export default async function Page() {
  return <p>{await exercise(Mesh)}</p>;
}
