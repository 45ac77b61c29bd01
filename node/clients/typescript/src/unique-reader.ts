/** Reads a unique role through one claim after another. */

import type { Caller } from "./caller.js";
import { CLAIM_AGAIN_AFTER_MS, Claim } from "./claim.js";
import type { Arrival, Source } from "./event-reader.js";
import type { ListenOptions } from "./role-reader.js";
import { sleep, unlessAborted } from "./time.js";

/**
 * Gives `owner`, the messages while the lease lasts, and `lost`.
 *
 * It competes again only when the program asks for the event after `lost`, because until then the
 * program may still be acting as the owner.
 */
export class UniqueReader implements Source {
  readonly confirms = false;
  isStopped = false;
  readonly #caller: Caller;
  readonly #options: ListenOptions;
  #claim: Claim;
  /** What the program was last told about this claim. */
  #announced: "nothing" | "owner" | "lost" = "nothing";

  constructor(caller: Caller, role: string, options: ListenOptions) {
    if (options.observe) throw new TypeError("unique does not go with observe");
    this.#caller = caller;
    this.#options = options;
    this.#claim = new Claim(caller, role, options, caller.streamPatienceMs);
  }

  get isHeldForEvent(): boolean {
    return this.#announced === "owner";
  }

  async open(signal?: AbortSignal): Promise<void> {
    const claim = this.#claim;
    await claim.changed.until(() => claim.number !== undefined || claim.checkOver(), signal);
    if (claim.failure) throw claim.failure.error;
  }

  async ready(signal?: AbortSignal): Promise<void> {
    const claim = this.#claim;
    const isNewOwner = () => claim.grant !== undefined && this.#announced === "nothing";
    await claim.changed.until(() => claim.hasEvent || isNewOwner() || claim.checkOver(), signal);
    const hasNews = claim.hasEvent || claim.failure || this.#announced === "owner";
    if (claim.checkOver() && !hasNews && !this.isStopped) await this.#claimAgain(signal);
  }

  take(): Arrival | undefined {
    if (this.isStopped) return undefined;
    return this.#claim.checkOver() ? this.#takeAfterEnd() : this.#take();
  }

  close(): Promise<void> {
    this.isStopped = true;
    return this.#claim.release();
  }

  #take(): Arrival | undefined {
    const claim = this.#claim;
    if (this.#announced !== "owner") {
      // A message stays with the claim until `owner` has been announced.
      return claim.grant && !claim.hasNotice ? this.#announce("owner") : claim.take();
    }
    const arrival = claim.take();
    // The stream may lag behind the renewal that made this program the owner.
    return arrival?.name === "taken" ? this.#take() : arrival;
  }

  #takeAfterEnd(): Arrival | undefined {
    if (this.#announced === "owner") return this.#announce("lost");
    if (this.#claim.failure) throw this.#claim.failure.error;
    return this.#claim.take();
  }

  #announce(name: "owner" | "lost"): Arrival {
    const { role, grant, endReason } = this.#claim;
    this.#announced = name;
    const data = { role, fence: grant?.fence, ...(endReason && { reason: endReason }) };
    return { name, data, id: "" };
  }

  async #claimAgain(signal: AbortSignal | undefined): Promise<void> {
    const old = this.#claim;
    await unlessAborted(old.release(), signal);
    if (!old.grant) await sleep(CLAIM_AGAIN_AFTER_MS, signal);
    if (this.isStopped || this.#claim !== old) return;
    this.#claim = new Claim(this.#caller, old.role, this.#options, Infinity);
    this.#announced = "nothing";
  }
}
