import { badField, check, checkKeys, checkResource } from "./checks.js";
import { LeaseholdError } from "./errors.js";
import { exactVariable, trim, variable } from "./text.js";
import { decodeInteger } from "./wire.js";

/**
 * A token that is passed to another process, for `Store.fenced`. It cannot renew or end its lease, and does not know
 * whether the lease is valid. Its JSON is the same in the libraries for all languages.
 */
export interface Grant {
  /** The name under which storage compares tokens. */
  readonly fenced_as: string;
  readonly token: number;
  /** The cluster that issued the token. Default: the `clusterId` of the store's config. */
  readonly cluster_id?: string;
  /** In hex. Keep it out of logs, because it allows writes. */
  readonly proof?: string;
  /** A shared lease allows only reads. */
  readonly shared?: boolean;
}

export function checkGrant(grant: Grant): Grant {
  // An unknown key may be a misspelt `shared`, which would allow writes.
  checkKeys("the grant", grant, ["fenced_as", "token", "cluster_id", "proof", "shared"]);
  checkResource(grant.fenced_as);
  check(Number.isSafeInteger(grant.token) && grant.token > 0, "the token", grant.token, "a positive safe integer");
  const { proof = "" } = grant;
  if (typeof proof !== "string" || !/^([\da-f]{2})*$/i.test(proof))
    throw badField("the proof", "not hex", "that of `lease.grant()`");
  check(typeof (grant.cluster_id ?? "") === "string", "cluster_id", grant.cluster_id, "a string");
  return grant.cluster_id ? { ...grant, cluster_id: trim(grant.cluster_id) } : { ...grant };
}

/**
 * Returns the grant of the `leasehold lock` that runs this process.
 *
 * @throws LeaseholdError with the reason `BAD_FIELD`, without `LEASEHOLD_RESOURCE` or `LEASEHOLD_TOKEN`
 */
export function grantFromEnv(): Grant {
  const { env } = process;
  const [resource, token] = [exactVariable(env, "LEASEHOLD_RESOURCE"), variable(env, "LEASEHOLD_TOKEN")];
  const fencedAs = env.LEASEHOLD_FENCED_AS ?? "";
  const advice = "run this program under `leasehold lock`";
  if (!resource) throw badField("LEASEHOLD_RESOURCE", "empty", `a resource; ${advice}`);
  // The value is not shown, because it may be a bearer token.
  if (!/^0*[1-9]\d*$/.test(token))
    throw badField("LEASEHOLD_TOKEN", "not a positive number", `a fencing token; ${advice}`);
  // For another resource, the name and the kind come from an outer `leasehold lock`.
  const isOwn = fencedAs.replace(/#\d+$/, "") === resource;
  return checkGrant({
    fenced_as: isOwn ? fencedAs : resource,
    token: decodeInteger("LEASEHOLD_TOKEN", token),
    cluster_id: variable(env, "LEASEHOLD_CLUSTER_ID"),
    proof: variable(env, "LEASEHOLD_PROOF"),
    shared: isOwn && env.LEASEHOLD_KIND === "shared",
  });
}

/** Returns the grant of the innermost `leasehold lock` on this name that encloses the process, if there is one. */
export function grantOfLock(fencedAs: string): Grant | undefined {
  try {
    const innermost = process.env.LEASEHOLD_RESOURCE ? grantFromEnv() : undefined;
    if (!innermost || innermost.fenced_as === fencedAs) return innermost;
    for (const item of (process.env.LEASEHOLD_ENCLOSING ?? "").split("\t").reverse()) {
      const [_session, _requestId, token, kind, proof, ...name] = item.split(":");
      if (name.join(":") !== fencedAs) continue;
      return checkGrant({ ...innermost, fenced_as: fencedAs, token: Number(token), proof, shared: kind === "shared" });
    }
  } catch (error) {
    // Variables that are no grant do not come from `leasehold lock`.
    if (!(error instanceof LeaseholdError)) throw error;
  }
  return undefined;
}
