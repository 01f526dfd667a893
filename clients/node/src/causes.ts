import type { Failure } from "./wire.js";

/** The last error of each endpoint, for a message. A timeout is kept beside it, because it says less. */
export class Causes {
  readonly #messages = new Map<string, string>();

  add(address: string, { kind, message }: Failure): void {
    const key = kind === "silence" ? `${address} is silent` : address;
    this.#messages.delete(key);
    this.#messages.set(key, kind === "refusal" ? `${address}: ${message}` : message);
  }

  clear(): void {
    this.#messages.clear();
  }

  /** Returns each cause after a semicolon, oldest first. */
  toString(): string {
    return [...this.#messages.values()].map((message) => `; ${message}`).join("");
  }
}
