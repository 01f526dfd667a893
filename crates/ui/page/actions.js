// The handlers of clicks and keys, and their dialogs.

import { makeScale } from "./axis.js";
import { DEFAULT_RANGE, SECOND } from "./constants.js";
import { $, facts, html, patch, present } from "./elements.js";
import { parseTime, sentence, shortToken } from "./formats.js";
import { fullToken, slotOf } from "./panel.js";
import { call, forgetAnswers, now } from "./requests.js";
import { selectedRow } from "./resources.js";
import { change, refresh, refreshHistory, render } from "./updates.js";
import { linkTo, matchesSearch, searchedName, timeWindow, view } from "./view.js";

let toastTimer;
function toast(content, duration = 3 * SECOND) {
  patch($("#toast"), content);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => patch($("#toast")), duration);
}

/** Opens a dialog. `submit` gets the fields, and may throw an error for the dialog to show. */
function ask(dialog, submit) {
  const [form, error] = [dialog.querySelector("form"), dialog.querySelector(".error")];
  form.reset();
  patch(error);
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = "true";
    try {
      await submit(Object.fromEntries(new FormData(form)));
      dialog.close();
    } catch (/** @type {any} */ problem) {
      patch(error, sentence(problem.message));
    }
    form.ariaBusy = null;
  };
  dialog.showModal();
}

/** The dialog captures the current tokens, so it can never end the lease of a later holder. */
function askToEnd({ action, title, effect, result }) {
  const { name: resource, held } = selectedRow();
  $("#end-title").textContent = $("#end-submit").textContent = title;
  $("#end-effect").textContent = effect;
  const tokens = [...new Set(held.map((lease) => lease.token))];
  $("#end-leases").replaceChildren(
    html("b", html("code", resource)),
    ...tokens.map((token) => {
      const leases = held.filter((lease) => lease.token === token);
      const type = tokens.length > 1 ? "radio" : "hidden";
      return html(
        "label.line",
        html("input", { type, name: "token", value: token, required: "" }),
        facts({
          Holder: html("b", leases.map((lease) => lease.holder).join(", ")),
          Principal: [...new Set(present(leases.map((lease) => lease.principal)))].join(", "),
          Token: fullToken(token),
          Slot: slotOf(leases[0]),
        }),
      );
    }),
  );
  ask($("#end-dialog"), async ({ token, reason }) => {
    await call(action, { resource, token, reason: reason.trim() });
    toast(`The lease with token ${shortToken(token)} ${result}.`);
    refreshHistory();
  });
}

const askRevoke = () =>
  askToEnd({
    action: "revoke",
    title: "Revoke",
    result: "is revoked, and ends soon",
    effect:
      "The holder is told to stop, and cannot renew the lease. The lease ends when the holder " +
      "releases it, or at its deadline. It never overlaps with the next one.",
  });

const askForce = () =>
  askToEnd({
    action: "force-release",
    title: "Force release",
    result: "has ended",
    effect:
      "The lease ends immediately, but its holder may still be working. Only storage that checks " +
      "tokens refuses the holder’s late writes. Unless the holder is dead, revoke the lease instead.",
  });

/** The link pins the time and the prefix, so that it shows the same leases later and to other viewers. */
async function copyLink() {
  const { from, range } = timeWindow();
  const middle = Math.ceil((from + range / 2) / SECOND) * SECOND;
  const link = linkTo({ ...view, prefix: view.prefix || searchedName(), range, at: view.at ?? middle });
  try {
    await navigator.clipboard.writeText(link);
    toast("Link copied.");
  } catch {
    toast(["Copy this link: ", html("code", link)], 20 * SECOND);
  }
}

function setBearer(bearer) {
  if (bearer) sessionStorage.setItem("bearer", bearer);
  else sessionStorage.removeItem("bearer");
  forgetAnswers();
  render();
  refresh();
}

/** Moves the view to `time`, with a range of at most `rangeMax`. A future time means live mode. */
const goTo = (time, rangeMax = Infinity) =>
  change({ at: time < now() ? Math.max(SECOND, Math.round(time)) : null, range: Math.min(timeWindow().range, rangeMax) });

/** The handlers of `data-action`. Each gets the `data-` attributes of its element and the click. */
export const actions = {
  showWorkers: () => change({ prefix: `${view.resource}/workers/`, resource: "" }),
  askRevoke,
  askForce,
  copyLink,
  select: ({ value }) => change({ resource: value }),
  showEvent({ value, time }) {
    change({ resource: value });
    goTo(Number(time), DEFAULT_RANGE);
  },
  filter: ({ value }) => change({ filter: value }),
  range: ({ value }) => change({ range: Number(value) }),
  pickTime(_, { clientX }) {
    const { from, to, left, right } = makeScale();
    const x = clientX - $("#axis svg").getBoundingClientRect().x;
    goTo(from + ((to - from) * (x - left)) / (right - left));
  },
  live: () => change({ at: null }),
  cancel: () => $("dialog[open]").close(),
  close() {
    $("#rows [aria-selected=true]")?.focus();
    change({ resource: "" });
  },
  askTime: () =>
    ask($("#time-dialog"), (fields) => {
      const time = parseTime(fields.time.trim());
      if (time <= now()) return goTo(time);
      throw { message: `“${fields.time}” is not a past time. Write one like 03:12.` };
    }),
  signIn: () => ask($("#sign-in-dialog"), ({ bearer }) => setBearer(bearer.trim())),
  signOut: () => setBearer(null),
};

export function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || $("dialog[open]")) return;
  const { key, target } = event;
  const row = target.closest("#rows .row");
  const isSearch = target === $("#prefix");
  const movesRows = row || isSearch || target === document.body;
  if (key === "Escape" && isSearch) {
    if (view.prefix) change({ prefix: "" });
    else target.blur();
  } else if (key === "Escape") {
    actions.close();
  } else if (key === "/" && !isSearch) {
    $("#prefix").focus();
    $("#prefix").select();
  } else if (key === "Enter" && isSearch) {
    const rows = [...$("#rows").children].filter((node) => matchesSearch(node.dataset.key));
    rows[0]?.focus();
    rows[0]?.click();
  } else if ((key === "Enter" || key === " ") && row) {
    row.click();
  } else if (key === "ArrowDown" && movesRows) {
    (row ? row.nextSibling : $('#rows [tabindex="0"]'))?.focus();
  } else if (key === "ArrowUp" && row) {
    (row.previousSibling ?? $("#prefix")).focus();
  } else if ((key === "ArrowLeft" || key === "ArrowRight") && !isSearch) {
    const { from, range } = timeWindow();
    const time = (view.at ?? from + range / 2) + (key === "ArrowLeft" ? -range : range) / 4;
    if (view.at || key === "ArrowLeft") goTo(Math.round(time / SECOND) * SECOND);
  } else {
    return;
  }
  event.preventDefault();
}
