// Turns a response into one row for each resource.

import { LOST_LEASES_MAX } from "./constants.js";
import { present } from "./elements.js";
import { clock, colorOf, count, number, span, splitName } from "./formats.js";
import { answers, now, problems } from "./requests.js";
import { matchesSearch, timeWindow, view } from "./view.js";

export const isLost = (claim) => ["expired", "revoked", "forced"].includes(claim.state);
export const wasTaken = (claim) => claim.state === "revoked" || claim.state === "forced";
export const isOutdated = () => !answers.list?.has_leader || Boolean(problems.list);
export const isLate = (lease) => lease.state === "held" && !isOutdated() && lease.end_ms - now() < lease.ttl_ms / 3;
export const endOf = (lease) => (lease.state === "held" ? Math.max(now(), lease.since_ms) : lease.end_ms);
export const heldAt = (row, time) => row.leases.filter((lease) => lease.since_ms <= time && time < endOf(lease));
export const urgency = (row) => 2 * Math.sign(row.refusals.length) + Math.sign(row.lost.length);
const emptyRow = (name) => ({
  name,
  leases: [],
  held: [],
  lost: [],
  waiting: [],
  delays: [],
  refusals: [],
  holders: 0,
  queueLength: 0,
  mayForce: false,
  kind: "",
  slots: 0,
  slotMap: null,
  shares: [],
  workers: 0,
});
/** Whether the response omits leases. With many holders, it has only the oldest leases. */
export const lacksLeases = (row) => row.holders > row.held.length;
/** Whether the list omits older lost leases. */
export const lacksLostLeases = () => answers.list?.more_leases && answers.list.claims.filter(isLost).length >= LOST_LEASES_MAX;
export const shareOf = (row, slot) => row.shares.find(({ runs }) => runs.some(({ first, last }) => first <= slot && slot <= last));
export const searchedSlot = (row) => (splitName(view.prefix).resource === row.name ? splitName(view.prefix).slot : null);

/**
 * Divides all slots into shares: one for each holder, one for unowned slots, and one for slots not
 * in the response. A share stores ranges of slots, because a resource can have a million slots.
 */
function sharesOf({ slots, holders, complete_below }) {
  const share = (name, tone, flags) => ({ name, tone, ...flags, size: 0, runs: [] });
  const add = (to, first, last) => {
    if (last < first) return;
    to.size += last - first + 1;
    if (to.runs.at(-1)?.last === first - 1) to.runs.at(-1).last = last;
    else to.runs.push({ first, last });
  };
  const held = holders.map(({ holder }) => holder || "unnamed").map((name) => share(name, colorOf(name), { isHeld: true }));
  const unowned = share("no owner", "warning", { isUnowned: true });
  const unknown = share("not loaded", "neutral");
  const owned = holders.flatMap((holder, index) => holder.slots.map((slot) => [slot, held[index]]));
  let next = 0;
  for (const [slot, owner] of [...owned.sort(([a], [b]) => a - b), [slots]]) {
    add(unowned, next, Math.min(slot, complete_below) - 1);
    add(unknown, Math.max(next, complete_below), slot - 1);
    if (owner) add(owner, slot, slot);
    next = slot + 1;
  }
  return [...held, unowned, unknown].filter(({ size }) => size);
}

/** Groups a response by resource. `leases` has the leases in the time window, oldest first. */
export function rowsOf(answer) {
  const { from, to } = timeWindow();
  const rows = new Map();
  const rowOf = (name) => rows.get(name) ?? rows.set(name, emptyRow(name)).get(name);
  for (const summary of answer?.resources ?? []) {
    const { resource, holders, queue_length, may_force, slot_map, workers } = summary;
    Object.assign(
      rowOf(resource),
      { holders, workers, queueLength: queue_length, mayForce: may_force },
      slot_map && { slotMap: slot_map, shares: sharesOf(slot_map) },
    );
  }
  for (const claim of answer?.claims ?? []) {
    const living = { held: "held", waiting: "waiting", lock_delay: "delays" }[claim.state];
    const isShown = (!living || living === "held") && claim.since_ms <= to && endOf(claim) + (claim.lock_delay_ms ?? 0) >= from;
    if (!living && !isShown) continue;
    const row = rowOf(claim.resource);
    claim.holder ||= "unnamed";
    if (living) row[living].push(claim);
    if (isShown) row.leases.push(claim);
    if (isLost(claim)) row.lost.push(claim);
    if (living !== "waiting") Object.assign(row, { kind: claim.kind, slots: claim.slots });
  }
  for (const refusal of answer?.refusals ?? []) {
    if (refusal.time_ms < from || (view.at && refusal.time_ms > to)) continue;
    const row = rowOf(splitName(refusal.resource).resource);
    const lease = row.leases.findLast(({ token }) => token === refusal.token);
    // Correct for the store's clock skew: a refusal cannot precede the grant of the mark's token.
    const earliest = row.leases.find(({ token }) => token === refusal.mark)?.since_ms + 1 || 0;
    row.refusals.push({ ...refusal, lease, time_ms: Math.max(refusal.time_ms, earliest) });
  }
  for (const row of rows.values()) {
    row.leases.sort((a, b) => a.since_ms - b.since_ms);
    row.answer = answer;
    // A response has live claims only for the first resources by name, or only for those with a queue.
    const mayBeOmitted = answer.query.queued || (answer.more_resources && row.name > answer.resources.at(-1).resource);
    row.lacksClaims = mayBeOmitted && !row.holders && !row.queueLength;
  }
  return rows;
}

/** Removes the rows of a shard group's workers, unless the search leaves the group itself out. */
export function foldWorkers(rows) {
  for (const { name, leases, held, waiting } of [...rows.values()]) {
    const suffix = `/workers/${(leases[0] ?? waiting[0])?.holder}`;
    const group = name.slice(0, -suffix.length);
    if (!name.endsWith(suffix) || !matchesSearch(group)) continue;
    const isLive = /^shards=\d/.test(held[0]?.note);
    if (!isLive && rows.get(group)?.kind !== "slot") continue;
    rows.delete(name);
    // The response has live workers only if no shard has an owner.
    if (isLive && !rows.has(group)) rows.set(group, emptyRow(group));
    if (isLive && !rows.get(group).holders) rows.get(group).workers += 1;
  }
  return rows;
}

/** The line below the name of a resource. */
export function summaryOf(row) {
  if (row.lacksClaims) return "select it to see its holder";
  if (view.at) {
    const then = heldAt(row, view.at);
    if (lacksLeases(row)) return `${number(then.length)}+ holders at ${clock(view.at)}`;
    const isKnown = view.at >= (row.answer ?? answers.list).since_ms;
    const single = then[0]?.holder ?? (isKnown ? "free" : "unknown");
    return `${then.length > 1 ? count(then.length, "holder") : single} at ${clock(view.at)}`;
  }
  const [lease] = row.held;
  let state = row.leases.length ? "free" : "no lease in this range";
  if (lease?.kind === "slot") state = `${number(row.holders)} of ${count(lease.slots, "slot")}`;
  else if (lease) state = lease.kind === "shared" ? count(row.holders, "reader") : lease.holder;
  else if (row.delays.length) state = `closed for another ${span(row.delays[0].end_ms - now())}`;
  else if (row.holders) state = count(row.holders, "holder");
  const slot = searchedSlot(row);
  if (slot !== null && row.slotMap) {
    const { name, isHeld } = shareOf(row, slot) ?? { name: "no such slot" };
    state = `#${slot}: ${isHeld ? "held by " : ""}${name}`;
  }
  const detail = row.queueLength
    ? `${number(row.queueLength)} waiting`
    : !lacksLeases(row) && row.leases.length > row.held.length + 3 && count(row.leases.length, "lease");
  return present([isOutdated() && "outdated", state, row.workers && count(row.workers, "worker"), detail]).join(" · ");
}

export const selectedRow = () => rowsOf(answers.detail ?? answers.list).get(view.resource) ?? emptyRow(view.resource);
