// Draws the leases, refusals and waiters of one resource.

import { gapsOf, line, plot, rect, text, widthOf } from "./axis.js";
import { EVENTS_MAX, SLOT_LANES_MAX } from "./constants.js";
import { present, svg } from "./elements.js";
import { clamp, colorOf, count, isOlder, moment, number, shortToken, shortTokens, slotRanges, span } from "./formats.js";
import { answers, now } from "./requests.js";
import { endOf, isLate, isLost, isOutdated, lacksLeases, searchedSlot, shareOf, wasTaken } from "./resources.js";

const OWNERS_MAX = 24;

/**
 * Puts the leases of a row into lanes. Each slot has its lane, and readers take any free lane. An
 * exclusive lease covers all lanes, but in the selected row a few such leases are staggered.
 */
function arrange(row, scale, isSelected) {
  const bars = row.leases.map((lease) => ({ lease, left: scale.x(lease.since_ms), right: scale.x(endOf(lease)), lane: 0, merged: 1, others: 0 }));
  const areStairs = isSelected && !row.slotMap && bars.length <= 6 && row.leases.every((lease) => lease.kind === "exclusive");
  if (areStairs) {
    return { bars: bars.map((bar, lane) => ({ ...bar, lane })), lanes: bars.length, areStairs };
  }
  const allSlots = new Set([row.slotMap && searchedSlot(row), ...[...row.lost, ...row.leases].map((lease) => lease.slot)]);
  allSlots.delete(null);
  const slots = [...allSlots].slice(0, isSelected ? 16 : SLOT_LANES_MAX).sort((a, b) => a - b);
  const shown = [];
  const last = new Map();
  for (const bar of bars) {
    const { kind, slot, state, since_ms } = bar.lease;
    const isTaken = (lane) => last.has(lane) && endOf(last.get(lane).lease) > since_ms;
    if (kind === "slot") bar.lane = slots.indexOf(slot);
    while (kind === "shared" && isTaken(bar.lane) && bar.lane < (isSelected ? 7 : 1)) bar.lane += 1;
    const before = last.get(bar.lane);
    const areTiny = before && bar.right - bar.left < 5 && bar.left - before.right < 3 && (before.merged > 1 || before.right - before.left < 5);
    if (kind === "shared" && isTaken(bar.lane)) {
      before.others += 1;
      before.right = Math.max(before.right, bar.right);
    } else if (areTiny && state === before.lease.state && state !== "held") {
      before.merged += 1;
      before.right = bar.right;
    } else if (bar.lane >= 0) {
      shown.push(bar);
      last.set(bar.lane, bar);
    }
  }
  const lanes = Math.max(0, slots.length - 1, ...last.keys()) + 1;
  const hiddenSlots = Math.max(allSlots.size, row.slotMap?.slots ?? 0) - slots.length;
  return { bars: shown, lanes, slots, hiddenSlots };
}

/** A lease with its labels, or several tiny leases that were merged. */
function drawBar({ lease, merged, others, y, height, ...bar }, scale, areStairs) {
  const isHeld = lease.state === "held";
  const right = bar.right - (bar.right < scale.right ? 1 : 0);
  const left = Math.min(bar.left, right - 3);
  const middle = y + height / 2;
  if (merged > 1) {
    const title = `${count(merged, "lease")}${isLost(lease) ? ` ${lease.state}` : ""}`;
    return svg(
      `g.${isLost(lease) ? "warning" : colorOf(lease.holder)}`,
      svg("title", title),
      rect(right - left > 8 ? "bar" : "edge", left, right, y, height, 2),
      widthOf(title) + 14 < right - left && text("on-bar.bold", left + 9, middle, title),
    );
  }
  const isSilent = lease.state === "expired" || isLate(lease);
  const silence = isSilent ? Math.max(left, scale.x(lease.renewed_ms)) : right;
  const name = lease.holder + (others ? ` and ${number(others)} more` : "");
  const token = others ? "" : shortToken(lease.token).replace(/^\d/, "token $&");

  // The label takes the first place that is wide enough: the bar, its hatched part, or a side.
  const places = present([
    { style: "on-bar", x: left + 9, room: (areStairs ? silence : right) - left - 13 },
    areStairs && { style: "ink", x: silence + 7, room: right - silence - 13 },
    areStairs && { style: "ink.end", x: left - 8, room: left - 12 },
    areStairs && !isLost(lease) && { style: "ink", x: right + 8, room: scale.right - right - 12 },
  ]);
  const place = places.find(({ room }) => room >= widthOf(name)) ?? places[0];
  const title = shorten(name, place.room);
  const hasToken = title === name && widthOf(name + token) + 6 <= place.room;
  const titleEnd = place.style === "ink.end" ? left : place.x + widthOf(title + token) + 6;
  const fits = (content, from) => widthOf(content) + 16 < right - Math.max(from, titleEnd);
  const remark =
    isHeld &&
    !isSilent &&
    present([lease.since_ms < scale.from && `held for ${span(now() - lease.since_ms)}`, lease.note && `note: ${lease.note}`]).join(" · ");
  const ending = isHeld ? "now" : `${moment(lease.end_ms)}, ${lease.state}`;
  const styles = present([areStairs && "strong", isHeld && isOutdated() && "outdated"]);
  return svg(
    `g.${colorOf(lease.holder)}.${styles.join(".")}`,
    svg("title", `${name}, token ${lease.token}\n${moment(lease.since_ms)} to ${ending}`),
    rect("bar", left, right, y, height, 4),
    isSilent && rect("silence", silence, right, y, height),
    lease.since_ms >= scale.from && rect("edge", left, left + 3, y, height, 1.5),
    lease.state === "expired" && rect("expiry", right - 3, right, y, height, 1),
    wasTaken(lease) && rect("forced", right - 3, right, y - 2, height + 4, 1),
    title && text(place.style, place.x, middle, svg("tspan.bold", title), hasToken && svg("tspan", { dx: 6 }, token)),
    isSilent && fits("no renewal", silence) && text("middle.bold.warning", (Math.max(silence, titleEnd) + right) / 2, middle, "no renewal"),
    remark && fits(remark, left) && text("on-bar.end", right - 9, middle, remark),
    isLost(lease) && areStairs
      ? text("end.bold.warning", Math.max(right - 6, 48), y + height + 10, lease.state)
      : wasTaken(lease) && fits(lease.state, left) && text("end.bold.ink", right - 9, middle, lease.state),
  );
}

function shorten(content, room) {
  const width = widthOf(content);
  if (width <= room) return content;
  const length = Math.floor((content.length * (room - 12)) / width);
  return length < 4 ? "" : `${content.slice(0, length)}…`;
}

/** Keeps the end of a name, because the names of workers often differ only there. */
function shortenStart(name, room) {
  const reverse = (content) => [...content].reverse().join("");
  return widthOf(name) <= room ? name : reverse(shorten(reverse(name), room));
}

function drawDelay(from, to, { y, height }, scale) {
  const [left, right] = [scale.x(from), scale.x(to)];
  return [rect("delay", left, right, y, height, 4), right - left > 70 && text("middle.bold", (left + right) / 2, y + height / 2, "lock-delay")];
}

/** A cross, and a line from the end of the lease that had the refused token. */
function drawRefusal(refusal, bar, y, radius, scale) {
  const [x, width] = [scale.x(refusal.time_ms), 2 * radius];
  return svg(
    "g.refusal",
    svg("title", `${moment(refusal.time_ms)}: the store refused token ${refusal.token}`, ` for ${refusal.resource}`),
    bar && bar.right < x && line("late", bar.right, y, x, y),
    svg("circle.halo", { cx: x, cy: y, r: radius * 1.5 }),
    svg("use", { href: "#cross", x: x - radius, y: y - radius, width, height: width }),
  );
}

function explainRefusal(refusal) {
  return isOlder(refusal) ? `token ${shortTokens(refusal).join(" is older than ")}` : `token ${refusal.token} had no live lease here`;
}

/** The caption of a refusal: beside its cross, or in a line of its own at the top of the row. */
function drawCaption(refusal, y, isBeside, scale) {
  const x = scale.x(refusal.time_ms);
  const [write, read] = isOlder(refusal) ? ["Late write", "Late read"] : ["Write", "Read"];
  const title = svg("tspan.bold.large", `${refusal.is_write ? write : read} refused`);
  const reason = explainRefusal(refusal);
  if (isBeside) {
    return [text("failure", x + 22, y - 8, title), text("failure", x + 22, y + 8, reason)];
  }
  const right = clamp(x + 10, widthOf(title.textContent + reason) + 34, scale.right - 6);
  return [line("pointer", x, 27, x, y - 10), text("failure.end", right, 17, title, svg("tspan", { dx: 8 }, reason))];
}

function drawWaiter({ holder, since_ms }, y, scale) {
  const x = scale.x(since_ms);
  const title = `${shorten(holder, 150)} waits`;
  const fitsLeft = widthOf(title) + 12 < x;
  return svg(
    `g.${colorOf(holder)}.${isOutdated() ? "outdated" : ""}`,
    line("wait", fitsLeft ? x : x + widthOf(title) + 14, y, scale.right, y),
    svg("circle.joined", { cx: x, cy: y, r: 3.5 }),
    fitsLeft ? text("end", x - 10, y, title) : text("", x + 10, y, title),
  );
}

/** Fills a slot's lane if the response omits its lease, so that the slot does not look free. */
function drawMissingLease(row, slot, y, height, scale) {
  const share = shareOf(row, slot);
  const isOwn = (lease) => lease.slot === slot;
  if (!lacksLeases(row) || !share || share.isUnowned || row.held.some(isOwn)) return null;
  const left = scale.x(row.leases.findLast(isOwn)?.end_ms ?? scale.from);
  const title = share.isHeld ? `${share.name} holds it now; the start is not loaded` : share.name;
  return svg(
    `g.${share.tone}`,
    svg("title", title),
    rect("missing", left, scale.right, y, height, 4),
    text("on-bar", left + 9, y + height / 2, shorten(title, scale.right - left - 13)),
  );
}

/** A grid with a line for each share and a column for each slot. It has no time axis. */
export function drawShares(row, scale) {
  const {
    shares,
    slotMap: { slots },
  } = row;
  const shown = shares.filter((share, index) => index < OWNERS_MAX || !share.isHeld);
  const hidden = shares.length - shown.length;
  const names = clamp(Math.max(...shown.map(({ name }) => widthOf(name))), 60, scale.width / 4);
  const [left, right] = [scale.left + names + widthOf(number(slots)) + 28, scale.right - 10];
  const cell = (right - left) / slots;
  const x = (slot) => Math.min(left + slot * cell, right - 1);
  const yOf = (index) => 41 + 14 * index;
  const unowned = shares.find((share) => share.isUnowned);
  const remarks = present([
    hidden && `and ${count(hidden, "more holder")}`,
    unowned && `No owner: ${slotRanges(unowned.runs, Math.floor(scale.width / 130))}`,
  ]);
  const height = yOf(shown.length + remarks.length) + 2;
  return svg(
    `svg.shares.${isOutdated() ? "outdated" : ""}`,
    { width: scale.width, height },
    rect("frame", scale.left, scale.right, 9, height - 10, 6),
    text("bold", scale.left + 10, 23, "Owners now"),
    text("", left, 23, "#0"),
    text("end", right, 23, `#${slots - 1}`),
    shown.map(({ name, tone, size, runs }, index) =>
      svg(
        `g.${tone}`,
        text("", scale.left + 10, yOf(index), shortenStart(name, names)),
        text("end.bold.ink", left - 8, yOf(index), number(size)),
        svg("title", `${name}: ${slotRanges(runs, 100)}`),
        rect("grid", left, right, yOf(index) - 5, 10),
        svg("path.edge", {
          d: runs.map(({ first, last }) => `M${x(first)} ${yOf(index) - 5}h${Math.max(1, (last - first + 1) * cell)}v10H${x(first)}z`).join(""),
        }),
      ),
    ),
    cell >= 8 && Array.from({ length: slots - 1 }, (_, slot) => rect("gap", x(slot + 1) - 1, x(slot + 1) + 1, yOf(0) - 7, 14 * shown.length)),
    remarks.map((remark, index) => text("", scale.left + 10, yOf(shown.length + index), remark)),
  );
}

export function drawResource(row, scale, isSelected) {
  const { bars, lanes, areStairs, slots = [], hiddenSlots } = arrange(row, scale, isSelected);
  const barOf = (refusal) => bars.find((bar) => bar.lease === refusal.lease);
  const height = areStairs ? 26 : lanes > 1 ? 20 : 24;
  const shapes = [];

  const newest = isSelected && row.refusals.toSorted((a, b) => a.time_ms - b.time_ms).at(-1);
  const hasOwnLane = (refusal) => areStairs && barOf(refusal);
  const isBeside = newest && hasOwnLane(newest) && scale.x(newest.time_ms) + 22 + widthOf(explainRefusal(newest)) < scale.right;
  const top = (lanes > 1 && !areStairs ? 9 : 13) + (newest && !isBeside ? 20 : 0);
  let bottom = top;
  for (const bar of bars) {
    const coversAll = !areStairs && bar.lease.kind === "exclusive";
    bar.y = areStairs ? bottom : top + bar.lane * (height + 4);
    bar.height = coversAll ? lanes * (height + 4) - 4 : height;
    bottom = bar.y + height + (isLost(bar.lease) ? 20 : 6);
  }
  if (!areStairs || !bars.length) bottom = top + Math.max(1, lanes) * (height + 4);
  const firstLane = { y: top, height };

  for (const [lane, slot] of slots.entries()) {
    shapes.push(
      text("end", scale.left - 6, top + lane * (height + 4) + height / 2, `#${slot}`),
      drawMissingLease(row, slot, top + lane * (height + 4), height, scale),
    );
  }
  for (const [index, bar] of bars.entries()) {
    const { state, end_ms, lock_delay_ms } = bar.lease;
    const next = bars[index + 1];
    if (state !== "held" && lock_delay_ms) {
      shapes.push(drawDelay(end_ms, end_ms + lock_delay_ms, bar, scale));
    }
    if (areStairs && next && next.left - bar.right < 4) {
      shapes.push(line("link", bar.right - 0.5, bar.y + height, bar.right - 0.5, next.y + 2));
    }
  }
  if (row.delays.length && !bars.length && scale.to === now()) {
    shapes.push(drawDelay(scale.from, scale.to, firstLane, scale));
  }
  // Draw lost leases last, because a tiny neighbour could cover them.
  for (const bar of bars.toSorted((a, b) => Number(isLost(a.lease)) - Number(isLost(b.lease)))) {
    shapes.push(drawBar(bar, scale, areStairs));
  }
  for (const refusal of row.refusals.slice(-EVENTS_MAX)) {
    // In a shared lane the line runs below the bars, so that it does not cross the next label.
    const lane = barOf(refusal) ?? firstLane;
    const y = lane.y + (hasOwnLane(refusal) ? lane.height / 2 : lane.height + 2);
    shapes.push(
      drawRefusal(refusal, barOf(refusal), y, hasOwnLane(refusal) ? 10 : 7, scale),
      refusal === newest && drawCaption(refusal, y, isBeside, scale),
    );
  }

  const addLine = (draw) => {
    shapes.push(draw(bottom + 11));
    bottom += 22;
  };
  const addRemark = (content) => addLine((y) => text("", scale.left, y, content));
  if (hiddenSlots) addRemark(`and ${count(hiddenSlots, "more slot")}`);
  const waiters = isSelected ? row.waiting.filter((claim) => claim.since_ms <= scale.to) : [];
  for (const waiter of waiters.slice(0, 4)) addLine((y) => drawWaiter(waiter, y, scale));
  if (waiters.length > 4) addRemark(`and ${number(row.queueLength - 4)} more in the queue`);
  const gaps = gapsOf(row.answer ?? answers.list, scale);
  return plot(scale, bottom + (lanes > 1 ? 5 : 9), gaps, shapes);
}
