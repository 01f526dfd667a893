// The names and prefixes that the viewer may inspect, and the one that a search stands for.

import { splitName } from "./formats.js";
import { answers } from "./requests.js";

/** The resources of a request: all under a prefix, or one by its exact name. @typedef {{ prefix?: string, resource?: string }} Scope */

/** As in the access file, an entry that does not end in `/` is an exact name. */
const isPrefix = (/** @type {string} */ entry) => entry === "" || entry.endsWith("/");

/** The viewer's names and prefixes. Empty if the viewer may inspect everything or nothing, or if no server has said it yet. @returns {string[]} */
export function ownScopes() {
  const inspectable = answers.health?.inspectable ?? [];
  return inspectable.includes("") ? [] : inspectable;
}

/** Whether it is worth asking for all resources under this prefix. The servers decide. */
export const mayList = (/** @type {string} */ prefix) => !ownScopes().length || ownScopes().some((own) => isPrefix(own) && prefix.startsWith(own));

/**
 * The resources to request for a search. A search that is too wide for the viewer's permissions
 * stands for the first own scope that it matches. So an empty search shows a team its own prefix.
 * @returns {Scope}
 */
export function scopeOf(/** @type {string} */ search) {
  const { resource, slot } = splitName(search);
  if (slot !== null) return { resource };
  if (mayList(search)) return { prefix: search };
  const matches = ownScopes().filter((own) => own.startsWith(search));
  const own = matches.includes(search) ? search : (matches.find(isPrefix) ?? matches[0]);
  return own === undefined || isPrefix(own) ? { prefix: own ?? search } : { resource: own };
}
