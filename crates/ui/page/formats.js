// Formats and parses numbers, times, names and tokens.

import { DAY, HOUR, SECOND } from "./constants.js";
import { now } from "./requests.js";

export const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
export const number = (/** @type {number} */ value) => value.toLocaleString("en-US");
export const count = (/** @type {number} */ value, /** @type {string} */ noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const sentence = (/** @type {string} */ text) => text.replace(/[^.]$/, "$&.").replace(/^[a-z](?=[a-z]* )/, (first) => first.toUpperCase());
export const iso = (time) => new Date(time).toISOString();
export const clock = (/** @type {number} */ time) => iso(time).slice(11, 19);
export const date = (time) => new Date(time).toUTCString().slice(5, 11).replace(/^0/, "");
export const isToday = (time) => date(time) === date(now());
export const moment = (/** @type {number} */ time) => (isToday(time) ? clock(time) : `${date(time)}, ${clock(time)}`);
export const latency = (us) => (us < 1e6 ? `${(us / 1e3).toFixed(us < 1e4 ? 1 : 0)} ms` : span(us / 1e3));
export const size = (bytes) => (bytes < 2 ** 30 ? `${Math.round(bytes / 2 ** 20)} MiB` : `${number(Math.round(bytes / 2 ** 30))} GiB`);
// The word joiner U+2060 prevents a line break after the dots.
export const shortToken = (/** @type {string} */ token, digits = 3) => (token.length > digits ? "…\u2060" : "") + token.slice(-digits);
export const colorOf = (name) => `color-${[...name].reduce((sum, c) => sum + c.codePointAt(0), 0) % 5}`;
const slotRange = ({ first, last }) => `#${first}${last > first ? `–${last}` : ""}`;
export const slotRanges = (runs, limit) => runs.slice(0, limit).map(slotRange).join(", ") + (runs.length > limit ? ", …" : "");

/** Splits a name such as `orders#200`. `slot` is null if this is not the name of a slot. */
export function splitName(/** @type {string} */ name) {
  const [, resource = name, digits] = /^(.+)#(\d+)$/.exec(name) ?? [];
  return { resource, slot: digits ? Number(digits) : null };
}

/** A duration with at most two units, such as "1 min 8 s". */
export function span(/** @type {number} */ ms) {
  if (ms < 10 * SECOND) return `${Math.max(0, Math.round(ms / 100) / 10)} s`;
  const seconds = Math.round(ms / SECOND);
  if (ms >= DAY) return count(Math.floor(ms / DAY), "day");
  if (seconds < 60) return `${seconds} s`;
  const [total, large, small] = ms < HOUR ? [seconds, "min", "s"] : [(seconds / 60) | 0, "h", "min"];
  return `${(total / 60) | 0} ${large}${total % 60 && total < 600 ? ` ${total % 60} ${small}` : ""}`;
}

/** Whether a floor or a mark has refused the token. Otherwise the cluster has not confirmed it. */
export const isOlder = ({ token, mark }) => BigInt(token) < BigInt(mark);

/** The token and the mark of a refusal, with enough digits to show which one is larger. */
export function shortTokens({ token, mark }) {
  let digits = token.length === mark.length ? 3 : Infinity;
  while (token.slice(0, -digits) !== mark.slice(0, -digits)) digits += 1;
  return [shortToken(token, digits), shortToken(mark, digits)];
}

/** Parses "2026-12-21 03:12:30", or "03:12" (its most recent occurrence). NaN if invalid. */
export function parseTime(/** @type {string} */ text) {
  const match = /^(?:(\d{4}-\d\d-\d\d)[ T])?(\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?)Z?$/.exec(text);
  if (!match) return NaN;
  const [, day, hour, rest] = match;
  const time = Date.parse(`${day ?? iso(now()).slice(0, 10)}T${hour.padStart(2, "0")}${rest}Z`);
  return !day && time > now() ? time - DAY : time;
}
