// The side panel.

import { EVENTS_MAX, LOST_LEASES_MAX, ROWS_MAX, SLOT_LANES_MAX } from "./constants.js";
import { button, facts, html, present, svg } from "./elements.js";
import {
  clamp,
  clock,
  colorOf,
  count,
  date,
  isOlder,
  iso,
  isToday,
  moment,
  number,
  sentence,
  shortToken,
  shortTokens,
  slotRanges,
  span,
} from "./formats.js";
import { answers, now, problems } from "./requests.js";
import { heldAt, isLate, isLost, isOutdated, lacksLeases, lacksLostLeases, urgency } from "./resources.js";
import { widenButton } from "./timeline.js";
import { view } from "./view.js";

const section = (title, ...content) => html("section", { "data-key": title }, html("h3", title), content);
export const fullToken = (token) => html("code.token", html("span.dim", token.slice(0, -3)), html("b", token.slice(-3)));
export const slotOf = (claim) => (claim.slot === null ? "" : `#${claim.slot}`);
/** A claim has a principal only if the viewer may see it. */
const principalLine = ({ principal }) => principal && html("p.principal.dim", "Principal ", html("code", principal));
const claimLine = (claim, name, remark, position) =>
  html(
    "div.line",
    position && html("span.dim", position),
    html(`i.swatch.${colorOf(claim.holder)}`),
    html(name, claim.holder),
    html("span.right.dim", remark),
  );

function holderBlock(lease) {
  const left = clamp(lease.end_ms - now(), 0, lease.ttl_ms);
  const width = `${(100 * left) / lease.ttl_ms}%`;
  return html(
    "div.holder",
    claimLine(lease, "b", `for ${span(now() - lease.since_ms)}`),
    isOutdated()
      ? html("p", html("b.warning", "Outdated. "), "The lease may have ended.")
      : [
          svg(`svg.meter.${isLate(lease) ? "warning" : colorOf(lease.holder)}`, svg("rect.edge", { width, height: 6, rx: 3 })),
          html(
            "p.dim",
            `${span(left)} of ${span(lease.ttl_ms)} left`,
            isLate(lease) && html("b.warning", ` · no renewal since ${moment(lease.renewed_ms)}`),
          ),
        ],
    facts({ Principal: lease.principal && html("code", lease.principal), Token: fullToken(lease.token), Slot: slotOf(lease), Note: lease.note }),
  );
}

/** The slots without an owner come first, because the list of holders can be long. */
const sharesSection = ({ shares, slotMap: { holders } }) =>
  section(
    "Owners now",
    shares
      .filter((share) => !share.isHeld)
      .map(({ name, tone, size, runs }) => html("p", html(`b.${tone}`, `${count(size, "slot")}, ${name}: `), slotRanges(runs, 512))),
    shares
      .filter((share) => share.isHeld)
      .slice(0, ROWS_MAX)
      .map(({ name, size }) => claimLine({ holder: name }, "span", count(size, "slot"))),
    holders.length > ROWS_MAX && html("p.dim", `and ${number(holders.length - ROWS_MAX)} more`),
  );

/** The events of a resource. `order` sorts the events of one instant: an end precedes a grant. */
function eventsOf(row) {
  const events = row.leases.flatMap((lease) => {
    const { holder, principal, token, state } = lease;
    const title = {
      released: `${holder} released its lease`,
      abandoned: `${holder} abandoned its lease`,
      expired: `The lease of ${holder} expired`,
      revoked: `The lease of ${holder} was revoked`,
      forced: `The lease of ${holder} was released by force`,
    }[state];
    const delay = lease.lock_delay_ms && `It had a lock-delay of ${span(lease.lock_delay_ms)}.`;
    return present([
      {
        time: lease.since_ms,
        order: 0,
        token,
        tone: colorOf(holder),
        title: `Granted to ${holder}`,
        principal,
        detail: present([`Token ${shortToken(token)}`, slotOf(lease) && `slot ${slotOf(lease)}`, lease.kind === "shared" && "shared"]).join(", "),
      },
      title && {
        time: lease.end_ms,
        order: 1,
        token,
        tone: isLost(lease) ? "warning" : "neutral",
        title,
        detail: present([lease.explanation, delay]).join(" "),
        // The overview lists a lost lease without its grant.
        principal: isLost(lease) && principal,
        isIncident: isLost(lease),
      },
    ]);
  });
  for (const refusal of row.refusals) {
    const [token, mark] = isOlder(refusal) ? shortTokens(refusal) : [refusal.token];
    events.push({
      time: refusal.time_ms,
      order: 2,
      token: refusal.token,
      tone: "failure",
      isIncident: true,
      title: `The store refused a ${mark ? "late " : ""}${refusal.is_write ? "write" : "read"}`,
      detail: present([
        `It had token ${token}${refusal.lease ? ` of ${refusal.lease.holder}` : ""},`,
        mark ? `but the store had seen ${mark}.` : "but that lease had ended, was for another resource, or was never granted.",
        refusal.principal && refusal.principal !== "anonymous" && `The sender was ${refusal.principal}.`,
        refusal.count > 1 && `This happened ${number(refusal.count)} times.`,
      ]).join(" "),
    });
  }
  return events.map((event) => ({ ...event, resource: row.name }));
}

/** The newest events first. If there are too many, routine events are dropped before incidents. */
function eventList(events, showsResource) {
  const newestFirst = (a, b) => b.time - a.time || Number(BigInt(b.token) - BigInt(a.token)) || b.order - a.order;
  const shown = events
    .sort((a, b) => Number(!a.isIncident) - Number(!b.isIncident) || newestFirst(a, b))
    .slice(0, EVENTS_MAX)
    .sort(newestFirst);
  return [
    shown.map(({ time, tone, token, title, detail, principal, resource }) =>
      html(
        `div.event.${tone}`,
        { "data-key": `${token} ${title}` },
        button(
          "dim",
          "showEvent",
          { "data-value": resource, "data-time": time, title: `Go to ${iso(time)}` },
          !isToday(time) && html("div", date(time)),
          clock(time),
        ),
        html("i.dot"),
        html("div", showsResource && html("code", resource), html("b", title), detail && html("p", detail), principalLine({ principal })),
      ),
    ),
    events.length > shown.length && html("p.dim", `${count(events.length - shown.length, "more event")}. Choose a shorter range.`),
  ];
}

export function resourcePanel(row) {
  const then = heldAt(row, view.at);
  const more = (total, shown) => total > shown.length && html("p.dim", `and ${number(total - shown.length)} more`);
  const events = eventsOf(row);
  // The list omits most resources, so only the details prove that a resource is free.
  const noHolder = answers.detail ? "No client holds this resource." : "The holder is not loaded.";
  const obstacle = !row.held.length ? noHolder : !row.mayForce ? "You need the “force” permission." : isOutdated() && "This needs a leader.";
  const ifBlocked = obstacle ? { disabled: "", title: obstacle } : {};
  return [
    html(
      "header.line",
      html("h2", html("code", row.name)),
      row.kind && html("span.tag", row.kind === "slot" ? count(row.slots, "slot") : row.kind),
      button("", "close", { "aria-label": "Close" }, "×"),
    ),
    html(
      "footer.line",
      button("", "copyLink", {}, "Copy link"),
      button("right", "askRevoke", ifBlocked, "Revoke…"),
      button("danger", "askForce", ifBlocked, "Force release…"),
    ),
    html(
      "div",
      { "data-key": row.name },
      problems.detail && section("No details", html("p", sentence(problems.detail.message))),
      view.at &&
        section(
          `Held at ${moment(view.at)}`,
          then.map((lease) => [claimLine(lease, "b", `${slotOf(lease)} token ${shortToken(lease.token)}`), principalLine(lease)]),
          lacksLeases(row)
            ? html("p.dim", "Some leases that are still held are not loaded.")
            : !then.length && html("p.dim", "The history has no lease at this time."),
        ),
      row.workers && section("Workers", button("", "showWorkers", {}, `Show ${count(row.workers, "worker")}`)),
      row.slotMap?.slots > SLOT_LANES_MAX && sharesSection(row),
      section(
        `${row.holders > 1 ? "Holders" : "Holder"}${view.at ? " now" : ""}`,
        row.held.map(holderBlock),
        more(row.holders, row.held),
        row.delays.map((claim) =>
          html(
            "p",
            `The lock-delay of ${claim.holder} keeps `,
            `${slotOf(claim) || "the resource"} closed for another ${span(claim.end_ms - now())}.`,
          ),
        ),
        !row.holders && !row.delays.length && html("p.dim", noHolder),
      ),
      row.queueLength &&
        section(
          "Waiting",
          row.waiting.map((claim, index) => [
            claimLine(claim, "span", `${claim.explanation ? "disconnected, " : ""}for ${span(now() - claim.since_ms)}`, `${index + 1}`),
            principalLine(claim),
          ]),
          more(row.queueLength, row.waiting),
        ),
      section("History", eventList(events), !events.length && html("p.dim", "Nothing happened in this range."), widenButton()),
    ),
  ];
}

export function overviewPanel(rows) {
  const incidents = rows
    .filter(urgency)
    .flatMap(eventsOf)
    .filter((event) => event.isIncident);
  const keys = (...names) => names.map((name) => [html("kbd", name), " "]);
  return [
    html("header.line", html("h2", "Overview")),
    html(
      "div",
      section(
        "Lost leases and refused writes",
        eventList(incidents, true),
        !incidents.length && html("p.dim", "There are none in this range."),
        lacksLostLeases() && html("p.dim", `Only the newest ${number(LOST_LEASES_MAX)} lost leases are loaded.`),
        widenButton(),
      ),
      html(
        "section.keys",
        html("h3", "Keys"),
        facts({
          Search: keys("/"),
          "Choose a resource": keys("↑", "↓"),
          "Show its details": keys("Enter"),
          "Move in time": keys("←", "→"),
          Close: keys("Esc"),
        }),
      ),
    ),
  ];
}
