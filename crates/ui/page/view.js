// The viewer's choices, and the link and the time window that follow from them.

import { DEFAULT_RANGE, SECOND } from "./constants.js";
import { clamp, iso } from "./formats.js";
import { answers, now } from "./requests.js";
import { scopeOf } from "./scopes.js";

export const FILTERS = {
  all: { title: "All", accepts: () => true },
  queue: { title: "With a queue", tone: "neutral", accepts: (row) => row.queueLength > 0 },
  lost: { title: "Lost", tone: "warning", accepts: (row) => row.lost.length > 0 },
  refused: { title: "Refused", tone: "failure", accepts: (row) => row.refusals.length > 0 },
};

/**
 * The viewer's choices, which the URL also holds. `at` is null in live mode.
 * @type {{ prefix: string, resource: string, filter: string, at: number | null, range: number | null }}
 */
export const view = { prefix: "", resource: "", filter: "all", at: null, range: null };

/** The request for the list, without its times. The node applies the queue filter, because only the node sees all resources. */
export const listQuery = () => ({ ...scopeOf(view.prefix), ...(view.filter === "queue" && { queued: 1 }) });

/** Whether a response or an error belongs to the current search and filter. */
export const isCurrent = (/** @type {{ query: object } | null} */ outcome) => {
  const wanted = listQuery();
  return Boolean(outcome) && ["prefix", "resource", "queued"].every((field) => outcome?.query[field] === wanted[field]);
};

/** The prefix or the exact name that the search stands for. */
export function searchedName() {
  const { prefix, resource } = scopeOf(view.prefix);
  return prefix ?? resource ?? "";
}

/** A search for the name of a slot finds its resource. */
export function matchesSearch(/** @type {string} */ name) {
  const { prefix, resource } = scopeOf(view.prefix);
  return prefix === undefined ? name === resource : name.startsWith(prefix);
}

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
