// Validates the application's arguments, because JavaScript callers have no types.

import { inspect } from "node:util";
import { LeaseholdError } from "./errors.js";

export const HOUR = 3_600_000;

/** `got` is a description, so that the caller can hide a secret. */
export function badField(field: string, got: string, allowed: string): LeaseholdError {
  return new LeaseholdError("BAD_FIELD", `${field} is ${got}; allowed: ${allowed}`, { field, got, allowed });
}

export function check(isValid: boolean, field: string, value: unknown, allowed: string): asserts isValid {
  if (!isValid) throw badField(field, inspect(value, { maxStringLength: 80, depth: 0 }), allowed);
}

/** Also refuses unpaired surrogates, because UTF-8 cannot encode them. */
export function checkText(field: string, text: unknown, bytesMin: number, bytesMax: number): string {
  const allowed = `a string of ${bytesMin} to ${bytesMax} bytes without control characters`;
  check(typeof text === "string" && !/[\p{Cc}\p{Cs}]/u.test(text), field, text, allowed);
  check(Buffer.byteLength(text) >= bytesMin && Buffer.byteLength(text) <= bytesMax, field, text, allowed);
  return text;
}

export const checkResource = (name: unknown) => checkText("the resource", name, 1, 256);

/** Accepts `undefined`. */
export function checkDuration(field: string, value: unknown, min: number, max: number): void {
  const isValid = value === undefined || (typeof value === "number" && value >= min && value <= max);
  check(isValid, field, value, `a number of milliseconds from ${min} to ${Math.floor(max)}`);
}

/** Refuses unknown keys, because a misspelt option would be ignored. */
export function checkKeys(field: string, object: unknown, known: readonly string[]): void {
  const allowed = known.join(", ");
  if (Object.prototype.toString.call(object) !== "[object Object]") {
    // A string is not shown, because it may be a URL with a password.
    const got = typeof object === "string" ? "a string" : inspect(object, { depth: -1 });
    throw badField(field, got, `an object with ${allowed}`);
  }
  for (const key of Object.keys(object as object)) check(known.includes(key), `a key of ${field}`, key, allowed);
}

export function checkSignal(signal: unknown): void {
  const isValid = signal === undefined || typeof (signal as AbortSignal | null)?.throwIfAborted === "function";
  check(isValid, "signal", signal, "an AbortSignal");
}
