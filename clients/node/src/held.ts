// The valid leases of this process, so that a plain read of the store can send their tokens.

import { type Grant, grantOfLock } from "./grant.js";

/** Returns the grant of a lease while it is valid. */
type Source = () => Grant | undefined;

/** All copies of this package in a process share the map, so its key and its shape must stay. */
const KEY = Symbol.for("leasehold-client.held");

/** The sources for each `fencedAs`, oldest first. */
function registry(): Map<string, Set<Source>> {
  const shared = globalThis as { [KEY]?: Map<string, Set<Source>> };
  shared[KEY] ??= new Map();
  return shared[KEY];
}

/** Registers a lease, and returns a function that removes it. */
export function addHeld(fencedAs: string, source: Source): () => void {
  const all = registry();
  const sources = all.get(fencedAs) ?? new Set();
  all.set(fencedAs, sources.add(source));
  return () => {
    if (sources.delete(source) && sources.size === 0) all.delete(fencedAs);
  };
}

/** Returns the newest valid lease of each cluster on this name, or else the grant of `leasehold lock`. */
export function heldGrants(fencedAs: string): Grant[] {
  const newest = new Map<string | undefined, Grant>();
  for (const source of registry().get(fencedAs) ?? []) {
    const grant = source();
    if (grant && grant.token >= (newest.get(grant.cluster_id)?.token ?? 0)) newest.set(grant.cluster_id, grant);
  }
  if (newest.size > 0) return [...newest.values()];
  const grant = grantOfLock(fencedAs);
  return grant ? [grant] : [];
}
