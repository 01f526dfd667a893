// Decides what a refusal means. "Held" tells an application that the work is being done, so a leftover of this client
// must not cause it.

import type { Claim } from "./claim.js";
import { format, monotonic } from "./clock.js";
import type { Context } from "./context.js";
import type { Deadline } from "./deadline.js";
import { HeldError, type LeaseholdError, outcomeUnknown } from "./errors.js";
import type { AcquireOptions } from "./options.js";
import { quoteName } from "./text.js";
import { decodeDuration, type GetResponse } from "./wire.js";

const EXPLANATION_MAX = 1000;

export class Refusal {
  readonly #context: Context;
  readonly #resource: string;
  readonly #options: AcquireOptions;
  readonly #ownClaims: () => Claim[];
  readonly #reason: string;
  #message: string;
  #metadata: Readonly<Record<string, string>>;
  #hasHolder: boolean;

  constructor(context: Context, resource: string, options: AcquireOptions, ownClaims: () => Claim[], error: HeldError) {
    this.#context = context;
    this.#resource = resource;
    this.#options = options;
    this.#ownClaims = ownClaims;
    this.#reason = error.reason;
    this.#message = error.message;
    this.#metadata = error.metadata;
    this.#hasHolder = error.reason === "HELD";
  }

  /** Adds the holder to a WAIT_OVER, if it can be read quickly. */
  async explain(deadline: Deadline): Promise<void> {
    if (this.#reason !== "WAIT_OVER") return;
    const resource = this.#resource;
    this.#message = `${quoteName(resource)} was not acquired within ${format(this.#options.wait ?? 0)}`;
    const options = { deadline: deadline.atMost(EXPLANATION_MAX), message: () => ({ resource }) };
    const read = await this.#context.call<GetResponse>("Get", options).start();
    deadline.throwIfAborted();
    const { lease, lockDelayEndsIn } = (!read.failure && read.response.state) || {};
    if (lease) {
      this.#hasHolder = true;
      this.#metadata = { holder: lease.holder ?? "", token: lease.token ?? "" };
      this.#message += `: it is held by ${quoteName(this.#metadata.holder)} with token ${this.#metadata.token}`;
    } else if (lockDelayEndsIn) {
      this.#message += `: its lock-delay lasts ${format(decodeDuration(lockDelayEndsIn))}`;
    }
  }

  /** Whether the resource would be refused without any leftover of this client. */
  get isCertain(): boolean {
    const { slots, shared } = this.#options;
    const excludes = (claim: Claim) => isValid(claim) && !(shared && claim.options.shared);
    return !slots && (this.#hasOtherHolder || this.#ownClaims().some(excludes));
  }

  /** Returns the error for the application. No Cancel of this client may have caused the refusal. */
  toError(): LeaseholdError {
    const [resource, claims, { leftovers }] = [this.#resource, this.#ownClaims(), this.#context];
    const { token } = this.#metadata;
    // Without the cluster's message, because it advises to skip the work.
    const outage = (cause: string) => outcomeUnknown(`${cause}, so nobody may be doing the work; try again later`);
    if (!this.isCertain) {
      const mayBeHolder = (claim: Claim) => this.#options.slots || !token || token === `${claim.token}`;
      const lost = claims.find((claim) => claim.loss && mayBeHolder(claim));
      if (lost) return outage(`this client's own lost lease on ${lost} blocks it until it is ended or expires`);
      const block = leftovers.blockOf(resource);
      if (block && block.liveUntil > monotonic()) {
        return outage(
          `this client's own claim on ${quoteName(resource)} was not cancelled, and may block it until it expires`,
        );
      }
      if (block && !this.#hasHolder) {
        return outage(
          `the lock-delay or holdAtLeast of this client's own lost lease or unused grant blocks ${quoteName(resource)}`,
        );
      }
    }
    if (this.#hasHolder && !this.#options.slots) leftovers.supersede(resource, Number(token ?? 0));
    if (!claims.some(isValid)) return new HeldError(this.#reason, this.#message, this.#metadata);
    const message = `${this.#message}; this client already holds it, and leases are not reentrant`;
    return new HeldError(this.#reason, message, { ...this.#metadata, same_client: "true" });
  }

  /** The cluster names the holder only with the permission `inspect`. */
  get #hasOtherHolder(): boolean {
    const { holder } = this.#metadata;
    return !!holder && holder !== this.#context.settings.holder;
  }
}

const isValid = (claim: Claim) => claim.remaining() > 0;
