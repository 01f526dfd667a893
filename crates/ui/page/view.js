// The viewer's choices, and the link and the time window that follow from them.

import { DEFAULT_RANGE, SECOND } from "./constants.js";
import { clamp, iso, splitName } from "./formats.js";
import { answers, now } from "./requests.js";

export const FILTERS = {
  all: { title: "All", accepts: () => true },
  queue: { title: "With a queue", accepts: (row) => row.queueLength > 0 },
  lost: { title: "Lost", tone: "warning", accepts: (row) => row.lost.length > 0 },
  refused: { title: "Refused", tone: "failure", accepts: (row) => row.refusals.length > 0 },
};

/**
 * The viewer's choices, which the URL also holds. `at` is null in live mode.
 * @type {{ prefix: string, resource: string, filter: string, at: number | null, range: number | null }}
 */
export const view = { prefix: "", resource: "", filter: "all", at: null, range: null };

/** A search for the name of a slot finds its resource. */
export const matchesSearch = (name) => name.startsWith(view.prefix) || name === splitName(view.prefix).resource;

/** The link to a view. It never has the key or the bearer token. */
export function linkTo({ prefix, resource, filter, at, range }) {
  const fields = Object.entries({
    prefix,
    resource,
    filter: filter !== "all" && filter,
    time: at && iso(at).replace(".000", ""),
    range: range && Math.round(range / SECOND),
  }).filter(([, value]) => value);
  const fragment = String(new URLSearchParams(fields)).replace(/%2F|%3A/g, decodeURIComponent);
  return `${location.origin}/${fragment && "#"}${fragment}`;
}

/** The time window. Unless the viewer has chosen a range, a short history fills the width. */
export function timeWindow(end = now()) {
  const known = answers.list && !answers.list.more_leases ? end - answers.list.since_ms : Infinity;
  const range = view.range ?? clamp(view.at ? Infinity : known, 10 * SECOND, DEFAULT_RANGE);
  const to = view.at ? Math.min(end, view.at + range / 2) : end;
  return { from: to - range, to, range };
}
