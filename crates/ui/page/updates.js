// Renders the page again after each response and each choice of the viewer.

import { DEFAULT_RANGE, SECOND } from "./constants.js";
import { $, patch, present } from "./elements.js";
import { renderHealth } from "./health.js";
import { renderScopes } from "./navigation.js";
import { overviewPanel, resourcePanel } from "./panel.js";
import { answers, clockOffset, load, problems } from "./requests.js";
import { foldWorkers, rowsOf, selectedRow } from "./resources.js";
import { renderTimeline, renderToolbar } from "./timeline.js";
import { renderTotals } from "./totals.js";
import { isCurrent, linkTo, listQuery, matchesSearch, timeWindow, view } from "./view.js";

/** Whether to select the only resource automatically. False after the first selection. */
let maySelect = true;
/** Whether the row of a newly selected resource still has to be scrolled into view. */
let mustScroll = false;

export function change(/** @type {Partial<typeof view>} */ choices) {
  if ((choices.resource ?? view.resource) !== view.resource) {
    answers.detail = problems.detail = null;
    [maySelect, mustScroll] = [false, true];
  }
  Object.assign(view, choices);
  if ($("#prefix").value !== view.prefix) $("#prefix").value = view.prefix;
  history.replaceState(null, "", linkTo(view));
  render();
  refreshHistory();
}

/** Runs `task` each second while the tab is visible. The returned function runs it sooner. */
function poll(task) {
  let timer,
    isRunning = false,
    runAgain = false;
  return async function run() {
    clearTimeout(timer);
    runAgain = isRunning;
    if (isRunning || document.hidden) return;
    isRunning = true;
    const next = performance.now() + SECOND;
    try {
      await task();
      render();
    } finally {
      isRunning = false;
      timer = setTimeout(run, runAgain ? 0 : Math.max(SECOND / 4, next - performance.now()));
    }
  };
}

/**
 * Waits for the first health response, because it names the prefixes that the viewer may inspect. A
 * request for more would be refused, and logged by each server. An unresponsive server can delay
 * that response, so this waits for about a second at most.
 */
async function waitForScopes() {
  for (let turn = 0; turn < 50 && !answers.health && !problems.health; turn += 1) await new Promise((resolve) => setTimeout(resolve, 20));
}

// Health is polled separately, because an unresponsive server can delay it.
export const refreshHealth = poll(async () => {
  const query = listQuery();
  await load("health", "health");
  // The response has the viewer's permissions, which can change what the search stands for.
  if (!isCurrent({ query })) refreshHistory();
});
export const refreshHistory = poll(async () => {
  await waitForScopes();
  const { resource, at, range } = view;
  const { to } = timeWindow(Date.now() + (clockOffset ?? 0));
  const from = Math.max(0, Math.floor(to - (range ?? DEFAULT_RANGE) - SECOND));
  const times = clockOffset === null ? {} : { from, ...(at && { to: Math.ceil(to) }) };
  const query = { ...listQuery(), ...times };
  await load("list", "history", query, () => isCurrent({ query }));
  if (resource) await load("detail", "history", { resource, ...times }, () => resource === view.resource);
});

export function refresh() {
  refreshHealth();
  refreshHistory();
}

export function render() {
  const byName = foldWorkers(rowsOf(answers.list));
  const selected = view.resource && selectedRow();
  if (selected) selected.workers ||= byName.get(selected.name)?.workers ?? 0;
  if (selected && answers.detail && matchesSearch(selected.name)) {
    byName.set(selected.name, selected);
  }
  const rows = [...byName.values()];
  const isOnly = rows.length === 1 && !view.prefix && view.filter !== "queue" && isCurrent(answers.list);
  // In a narrow window the panel would cover the timeline.
  const selectsItself = maySelect && isOnly && innerWidth > 1000;
  if (selectsItself) return change({ resource: rows[0].name });
  document.title = present([view.resource, "Leasehold"]).join(" · ");
  renderHealth();
  renderToolbar(rows);
  renderScopes();
  renderTotals();
  const isOpen = Boolean(selected && (answers.list || answers.detail));
  $("#panel").hidden = !isOpen && !answers.list;
  $("#panel").classList.toggle("open", isOpen);
  patch($("#panel"), isOpen ? resourcePanel(selected) : overviewPanel(rows));
  renderTimeline(rows);
  if (mustScroll && answers.detail) {
    mustScroll = false;
    $("#rows [aria-selected=true]")?.scrollIntoView({ block: "nearest" });
  }
}
