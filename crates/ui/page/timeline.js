// The timeline, with its toolbar, notices and messages.

import { drawAxis, drawLeaders, gapsOf, makeScale } from "./axis.js";
import { RANGES, ROWS_MAX, SLOT_LANES_MAX } from "./constants.js";
import { drawResource, drawShares } from "./drawing.js";
import { $, button, elidedName, html, patch, present, withCode } from "./elements.js";
import { count, moment, number, sentence, span } from "./formats.js";
import { acceptsToken } from "./health.js";
import { answers, problems } from "./requests.js";
import { lacksLostLeases, summaryOf, urgency } from "./resources.js";
import { ownScopes } from "./scopes.js";
import { scanRemark, totalOf } from "./totals.js";
import { FILTERS, isCurrent, searchedName, timeWindow, view } from "./view.js";

const message = (title, ...parts) =>
  html(
    "div.message",
    html("h2", title),
    present(parts).map((part) => (part instanceof Node ? part : html("p", part))),
  );

/** Explains why the timeline cannot be shown. */
function problemMessage({ reason, message: cause }) {
  const signIn =
    acceptsToken() &&
    (isSecureContext
      ? button("", "signIn", {}, "Sign in")
      : "This page sends a bearer token only over TLS or loopback. Forward its port to localhost, or start leasehold ui with --ui-cert and --ui-key.");
  switch (reason) {
    case "NO_KEY":
      return message(
        "This tab needs the key",
        "Paste the full URL that leasehold ui has printed, with the part after #key=. Each start generates a new key.",
        acceptsToken() && "A bearer token replaces the key only if each node has an access file.",
      );
    case "NOT_AUTHENTICATED":
      return message("Sign in to see the leases", html("p", withCode(sentence(cause))), signIn);
    case "NOT_ALLOWED":
      if (signIn && !sessionStorage.getItem("bearer")) {
        return message("Sign in to see the leases", "This needs a bearer token.", signIn);
      }
      return message(
        "You need the “inspect” permission",
        `You may not see all resources${view.prefix && ` that begin with “${view.prefix}”`}.`,
        ownScopes().length
          ? "Choose one of your prefixes or names above. Or ask an operator for a rule in the access file."
          : "Ask an operator for a rule in the access file.",
        signIn,
      );
    case "UNREACHABLE":
      return message("No connection", cause, "Check that leasehold ui still runs.");
    case "OTHER_CLUSTER":
      return message("Another cluster answers", sentence(cause));
    case "BAD_FIELD":
    case "FORBIDDEN":
      return message("The request was refused", sentence(cause));
    default:
      return message(
        "The cluster does not answer",
        sentence(cause),
        "The page retries every second. This command checks each server:",
        html("pre", "leasehold doctor"),
      );
  }
}

/** Offers the next longer range, because an incident is often older than the visible range. */
export function widenButton() {
  const { from, range } = timeWindow();
  const longer = from > answers.list?.since_ms && RANGES.find((ms) => ms > range);
  return longer && button("widen", "range", { "data-value": longer }, `Show ${span(longer)}`);
}

/** What to show until the list for the current search has arrived. */
function pendingMessage() {
  // The health response may still name a prefix that the viewer may inspect.
  const awaitsScopes = problems.list?.reason === "NOT_ALLOWED" && !answers.health && !problems.health;
  return isCurrent(problems.list) && !awaitsScopes ? problemMessage(problems.list) : message("Loading…");
}

/** Says which resources the list leaves out, if any. The filters "lost" and "refused" do not depend on the live resources. */
function omissionRemark(/** @type {number} */ shown, /** @type {number} */ found) {
  const { more_leases, more_resources, is_scan_truncated } = answers.list;
  const total = (value, isPartial) => `${number(value)}${isPartial ? "+" : ""}`;
  if (more_resources && view.filter === "all") {
    return `The list shows ${count(shown, "resource")}, but ${total(totalOf("resources"), is_scan_truncated)} have claims.`;
  }
  if (more_resources && view.filter === "queue") {
    return `The list shows ${shown} of ${total(totalOf("queued_resources"), is_scan_truncated)} resources with a queue.`;
  }
  if (found > shown)
    return `The list shows ${shown} of ${total(found, view.filter === "lost" ? lacksLostLeases() : view.filter === "all" && more_leases)} resources.`;
  return view.filter === "queue" && scanRemark();
}

/** The content below the rows: why there are none, or that some are left out. */
function stateMessage(/** @type {number} */ shown, /** @type {number} */ found) {
  if (!isCurrent(answers.list)) return shown ? html("p.more", problems.list ? "This list is from an earlier search." : "Loading…") : pendingMessage();
  const remark = omissionRemark(shown, found);
  if (remark) return html("p.more", remark, " Choose or type a prefix to see the others.");
  if (shown) return null;
  if (view.filter !== "all" || view.prefix || view.at) {
    return message("No resource matches", "Try a shorter prefix, another filter or range.", widenButton());
  }
  if (searchedName()) return message("No leases", `No client holds a lease in “${searchedName()}”, and none has ended in this range.`, widenButton());
  return message(
    "No leases",
    "No client holds a lease, and none has ended in this range. Try this:",
    html("pre", "leasehold lock jobs/report -- sleep 20"),
    widenButton(),
  );
}

function notices(scale) {
  const { list } = answers;
  if (!list) return [];
  const last = list.leaders.at(-1);
  const outage = last?.name === "" ? ` since ${moment(last.from_ms)}` : "";
  const notice = (tone, title, rest) => html(`p.${tone}`, title && html("b", title, " "), rest);
  return [
    problems.list
      ? notice("failure", `Outdated since ${moment(list.now_ms)}.`, `${sentence(problems.list.message)} The page retries every second.`)
      : !list.has_leader &&
        notice("warning", `The cluster has no leader${outage}.`, "The history is still correct, but holders and queues may be outdated."),
    list.more_leases &&
      notice(
        "neutral",
        "",
        `This range has too many leases, so some that ended before ${moment(list.since_ms)} are left out. Type a prefix, or choose a shorter range.`,
      ),
    gapsOf(list, scale)
      .filter((gap) => gap.from_ms)
      .slice(-2)
      .map((gap) =>
        notice(
          "neutral",
          "",
          `The history is uncertain from ${moment(gap.from_ms)} to ${moment(gap.to_ms)}. ` +
            (gap.leases_missing ? "Leases may be missing." : "The node was down or paused, so these times are estimates, and may be late."),
        ),
      ),
    list.notes.map((note) => notice("neutral", "", sentence(note))),
  ];
}

/** How many resources under the search pass a filter. A "+" marks a lower bound. */
function filterCount(/** @type {string} */ name, rows) {
  const loaded = rows.filter(FILTERS[name].accepts).length;
  const found = name === "queue" && answers.list?.totals.length ? totalOf("queued_resources") : loaded;
  const isPartial = name === "queue" ? answers.list?.is_scan_truncated : name === "lost" && lacksLostLeases();
  return (found || isPartial) && `${number(found)}${isPartial ? "+" : ""}`;
}

export function renderToolbar(rows) {
  const { range } = timeWindow();
  const choice = (action, value, isPressed, ...content) =>
    button("", action, { "data-key": value, "data-value": value, "aria-pressed": isPressed }, content);
  patch(
    $("#filters"),
    Object.entries(FILTERS).map(([name, { title, tone }]) => {
      const found = tone && filterCount(name, rows);
      return choice("filter", name, view.filter === name, title, found && html(`b.${tone}`, found));
    }),
  );
  patch(
    $("#ranges"),
    RANGES.map((ms) => choice("range", ms, ms === range, span(ms))),
    button("", "askTime", {}, "Go to…"),
  );
  const isLive = !view.at && !problems.list;
  patch($("#live"), button(`line.${isLive ? "ok" : "neutral"}`, "live", {}, html("i.dot"), view.at ? "Back to now" : "Live"));
}

export function renderTimeline(rows) {
  const { list } = answers;
  const scale = makeScale();
  const found = list ? rows.filter(FILTERS[view.filter].accepts) : [];
  const rank = (row) => (row.name === view.resource ? 4 : urgency(row));
  const byName = (a, b) => (a.name < b.name ? -1 : 1);
  const shown = found.sort((a, b) => rank(b) - rank(a) || byName(a, b)).slice(0, ROWS_MAX);
  // Only one row is a tab stop. The arrow keys reach the others.
  const stop = [document.activeElement?.getAttribute("data-key"), view.resource].find((name) => shown.some((row) => row.name === name));
  patch($("#notices"), notices(scale));
  patch($("#axis"), list && [drawAxis(scale), drawLeaders(scale)]);
  patch(
    $("#rows"),
    shown
      .sort(byName)
      .map((row, index) =>
        html(
          "div.row",
          {
            role: "option",
            "data-key": row.name,
            "data-action": "select",
            "data-value": row.name,
            "aria-selected": row.name === view.resource,
            "aria-label": `${row.name}: ${summaryOf(row)}`,
            tabindex: (stop ? row.name === stop : index === 0) ? 0 : -1,
          },
          html("div.label", elidedName(row.name), html("div.dim.clip", summaryOf(row))),
          html(
            "div.drawings",
            !view.at && row.slotMap?.slots > SLOT_LANES_MAX && drawShares(row, scale),
            drawResource(row, scale, row.name === view.resource),
          ),
        ),
      ),
  );
  patch($("#state"), stateMessage(shown.length, found.length));
  patch(
    $("#reach"),
    list && [
      `The history reaches back to ${moment(list.since_ms)} (from ${list.source})`,
      list.refusals_since_ms > Math.max(list.since_ms, scale.from) && `, refused writes since ${moment(list.refusals_since_ms)}`,
    ],
  );
}
