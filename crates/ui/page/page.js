// The script of the web UI. It polls `/api`, and draws the servers, a timeline and a side panel.
//
// Clients choose the names of resources and holders, so all text enters the page as text nodes.
// Tokens stay strings, because a JavaScript number is exact only up to 2^53.

const [SECOND, MINUTE, HOUR, DAY] = [1e3, 60e3, 3600e3, 86400e3];
const RANGES = [30 * SECOND, 2 * MINUTE, 15 * MINUTE, HOUR, DAY];
const DEFAULT_RANGE = 2 * MINUTE;
const REQUEST_TIMEOUT = 20 * SECOND;
const ROWS_MAX = 100;
const EVENTS_MAX = 100;
const OWNERS_MAX = 24;
const SLOT_LANES_MAX = 4;
const REFUSALS = ['NO_KEY', 'NOT_AUTHENTICATED', 'NOT_ALLOWED', 'FORBIDDEN', 'BAD_FIELD'];
const FILTERS = {
  all: { title: 'All', accepts: () => true },
  queue: { title: 'With a queue', accepts: row => row.queueLength > 0 },
  lost: { title: 'Lost', tone: 'warning', accepts: row => row.lost.length > 0 },
  refused: { title: 'Refused', tone: 'failure', accepts: row => row.refusals.length > 0 },
};

/** The viewer's choices, which the URL also holds. `at` is null in live mode. */
const view = { prefix: '', resource: '', filter: 'all', at: null, range: null };
/** The last responses: about the servers, about all resources, and about the selected resource. */
const answers = { health: null, list: null, detail: null };
/** The error of the last request of each kind, or null. */
const problems = { health: null, list: null, detail: null };
/** The servers' time minus the browser's time. */
let clockOffset = null;
/** Whether to select the only resource automatically. False after the first selection. */
let maySelect = true;
/** Whether the row of a newly selected resource still has to be scrolled into view. */
let mustScroll = false;

// ---- Elements ----

const $ = selector => document.querySelector(selector);
const present = children => children.flat(Infinity).filter(Boolean);

/** Creates an element from a name such as `p.dim`. A leading object holds the attributes. */
function build(namespace, name, children) {
  const [tag, ...classes] = name.split('.');
  const node = document.createElementNS(namespace, tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [attribute, value] of Object.entries(attributes)) {
    if (value !== null) node.setAttribute(attribute, value);
  }
  node.classList.add(...present(classes));
  node.append(...present(children));
  return node;
}
const html = (name, ...children) => build('http://www.w3.org/1999/xhtml', name, children);
const svg = (name, ...children) => build('http://www.w3.org/2000/svg', name, children);
const button = (name, action, attributes, ...children) =>
  html(`button.${name}`, { 'data-action': action, 'data-key': action, ...attributes }, children);

/**
 * Gives `parent` these children, but keeps each old node with the same `data-key` or position.
 * So the focus, selected text and scroll positions survive a refresh.
 */
function patch(parent, ...children) {
  const keyOf = (node, index) => `${node.nodeName} ${node.dataset?.key ?? index}`;
  const old = new Map([...parent.childNodes].map((node, index) => [keyOf(node, index), node]));
  const nodes = present(children).map((child, index) => {
    const fresh = child instanceof Node ? child : new Text(child);
    const kept = old.get(keyOf(fresh, index));
    old.delete(keyOf(fresh, index));
    if (kept && !kept.isEqualNode(fresh)) patchNode(kept, fresh);
    return kept ?? fresh;
  });
  const needed = new Set(nodes);
  for (const node of [...parent.childNodes]) if (!needed.has(node)) node.remove();
  nodes.forEach((node, index) => {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index]);
  });
}

function patchNode(kept, fresh) {
  if (kept instanceof Text) return kept.replaceData(0, kept.length, fresh.data);
  for (const name of kept.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) kept.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (kept.getAttribute(name) !== value) kept.setAttribute(name, value);
  }
  patch(kept, ...fresh.childNodes);
}

// ---- Formats ----

const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
const number = value => value.toLocaleString('en-US');
const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? '' : 's'}`;
const sentence = text => text.replace(/[^.]$/, '$&.')
  .replace(/^[a-z](?=[a-z]* )/, first => first.toUpperCase());
const iso = time => new Date(time).toISOString();
const clock = time => iso(time).slice(11, 19);
const date = time => new Date(time).toUTCString().slice(5, 11).replace(/^0/, '');
const isToday = time => date(time) === date(now());
const moment = time => (isToday(time) ? clock(time) : `${date(time)}, ${clock(time)}`);
const latency = us => (us < 1e6 ? `${(us / 1e3).toFixed(us < 1e4 ? 1 : 0)} ms` : span(us / 1e3));
const size = bytes => (bytes < 2 ** 30
  ? `${Math.round(bytes / 2 ** 20)} MiB` : `${number(Math.round(bytes / 2 ** 30))} GiB`);
// The word joiner U+2060 prevents a line break after the dots.
const shortToken = (token, digits = 3) =>
  (token.length > digits ? '…\u2060' : '') + token.slice(-digits);
const colorOf = name => `color-${[...name].reduce((sum, c) => sum + c.codePointAt(0), 0) % 5}`;
const slotRange = ({ first, last }) => `#${first}${last > first ? `–${last}` : ''}`;
const slotRanges = (runs, limit) =>
  runs.slice(0, limit).map(slotRange).join(', ') + (runs.length > limit ? ', …' : '');

/** Splits a name such as `orders#200`. `slot` is null if this is not the name of a slot. */
function splitName(name) {
  const [, resource = name, digits] = /^(.+)#(\d+)$/.exec(name) ?? [];
  return { resource, slot: digits ? Number(digits) : null };
}

/** A duration with at most two units, such as "1 min 8 s". */
function span(ms) {
  if (ms < 10 * SECOND) return `${Math.max(0, Math.round(ms / 100) / 10)} s`;
  const seconds = Math.round(ms / SECOND);
  if (ms >= DAY) return count(Math.floor(ms / DAY), 'day');
  if (seconds < 60) return `${seconds} s`;
  const [total, large, small] = ms < HOUR ? [seconds, 'min', 's'] : [seconds / 60 | 0, 'h', 'min'];
  return `${total / 60 | 0} ${large}${total % 60 && total < 600 ? ` ${total % 60} ${small}` : ''}`;
}

/** Whether a floor or a mark has refused the token. Otherwise the cluster has not confirmed it. */
const isOlder = ({ token, mark }) => BigInt(token) < BigInt(mark);

/** The token and the mark of a refusal, with enough digits to show which one is larger. */
function shortTokens({ token, mark }) {
  let digits = token.length === mark.length ? 3 : Infinity;
  while (token.slice(0, -digits) !== mark.slice(0, -digits)) digits += 1;
  return [shortToken(token, digits), shortToken(mark, digits)];
}

/** Parses "2026-12-21 03:12:30", or "03:12" (its most recent occurrence). NaN if invalid. */
function parseTime(text) {
  const match = /^(?:(\d{4}-\d\d-\d\d)[ T])?(\d\d?)(:\d\d(?::\d\d(?:\.\d+)?)?)Z?$/.exec(text);
  if (!match) return NaN;
  const [, day, hour, rest] = match;
  const time = Date.parse(`${day ?? iso(now()).slice(0, 10)}T${hour.padStart(2, '0')}${rest}Z`);
  return !day && time > now() ? time - DAY : time;
}

// ---- The URL and the time window ----

const now = () => answers.list?.now_ms ?? Date.now() + clockOffset;
/** A search for the name of a slot finds its resource. */
const matchesSearch = name =>
  name.startsWith(view.prefix) || name === splitName(view.prefix).resource;

function readUrl() {
  const fields = new URLSearchParams(location.hash.slice(1));
  if (/^\w+$/.test(fields.get('key') ?? '')) sessionStorage.setItem('key', fields.get('key'));
  const range = Number(fields.get('range')) * SECOND;
  const { resource, slot } = splitName(fields.get('resource') ?? '');
  change({
    prefix: fields.get(slot === null ? 'prefix' : 'resource') ?? '',
    resource,
    filter: Object.hasOwn(FILTERS, fields.get('filter')) ? fields.get('filter') : 'all',
    at: parseTime(fields.get('time') ?? '') || null,
    range: range > 0 ? clamp(range, 5 * SECOND, 30 * DAY) : null,
  });
}

/** The link to a view. It never has the key or the bearer token. */
function linkTo({ prefix, resource, filter, at, range }) {
  const fields = Object.entries({
    prefix, resource, filter: filter !== 'all' && filter,
    time: at && iso(at).replace('.000', ''), range: range && Math.round(range / SECOND),
  }).filter(([, value]) => value);
  const fragment = String(new URLSearchParams(fields)).replace(/%2F|%3A/g, decodeURIComponent);
  return `${location.origin}/${fragment && '#'}${fragment}`;
}

function change(choices) {
  if ((choices.resource ?? view.resource) !== view.resource) {
    answers.detail = problems.detail = null;
    [maySelect, mustScroll] = [false, true];
  }
  Object.assign(view, choices);
  if ($('#prefix').value !== view.prefix) $('#prefix').value = view.prefix;
  history.replaceState(null, '', linkTo(view));
  render();
  refreshHistory();
}

/** The time window. Unless the viewer has chosen a range, a short history fills the width. */
function timeWindow(end = now()) {
  const known = answers.list && !answers.list.more_leases ? end - answers.list.since_ms : Infinity;
  const range = view.range ?? clamp(view.at ? Infinity : known, 10 * SECOND, DEFAULT_RANGE);
  const to = view.at ? Math.min(end, view.at + range / 2) : end;
  return { from: to - range, to, range };
}

// ---- Requests ----

/** Calls the API. Throws an error object with a reason and a message. */
async function call(path, body) {
  const headers = { 'Leasehold-UI': sessionStorage.getItem('key') ?? '1' };
  // Without TLS or loopback, others on the network could read the bearer token.
  const bearer = isSecureContext && sessionStorage.getItem('bearer');
  if (bearer) headers.Authorization = `Bearer ${bearer}`;
  if (body) headers['Content-Type'] = 'application/json';
  let response, answer;
  try {
    response = await fetch(`/api/${path}`, {
      method: body ? 'POST' : 'GET', headers, body: JSON.stringify(body), cache: 'no-store',
      // In an incident, several health checks can each wait for their timeout.
      signal: AbortSignal.timeout(REQUEST_TIMEOUT * (path === 'health' ? 3 : 1)),
    });
    answer = await response.json();
  } catch {
    throw { reason: 'UNREACHABLE', message: `No response from ${location.host}.` };
  }
  if (!response.ok) throw answer;
  return answer;
}

/** Stores a response or an error, unless the viewer has asked for something else meanwhile. */
async function load(kind, path, isWanted = () => true) {
  const [answer, problem] = await call(path).then(found => [found, null], error => [null, error]);
  if (!isWanted()) return;
  problems[kind] = problem;
  // Keep the last response during an outage, because it may explain the outage.
  if (answer || REFUSALS.includes(problem.reason)) answers[kind] = answer;
  if (answer?.now_ms) clockOffset = answer.now_ms - Date.now();
}

/** Runs `task` each second while the tab is visible. The returned function runs it sooner. */
function poll(task) {
  let timer, isRunning = false, runAgain = false;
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

// Health is polled separately, because an unresponsive server can delay it.
const refreshHealth = poll(() => load('health', 'health'));
const refreshHistory = poll(async () => {
  const { prefix, resource, at, range } = view;
  const { to } = timeWindow(Date.now() + clockOffset);
  const from = Math.max(0, Math.floor(to - (range ?? DEFAULT_RANGE) - SECOND));
  const times = clockOffset === null ? {} : { from, ...(at && { to: Math.ceil(to) }) };
  const path = names => `history?${new URLSearchParams({ ...names, ...times })}`;
  const search = splitName(prefix);
  const scope = search.slot === null ? { prefix } : { resource: search.resource };
  await load('list', path(scope), () => prefix === view.prefix);
  if (resource) await load('detail', path({ resource }), () => resource === view.resource);
});

function refresh() {
  refreshHealth();
  refreshHistory();
}

// ---- Resources ----

const isLost = claim => ['expired', 'revoked', 'forced'].includes(claim.state);
const wasTaken = claim => claim.state === 'revoked' || claim.state === 'forced';
const isOutdated = () => !answers.list?.has_leader || Boolean(problems.list);
const isLate = lease =>
  lease.state === 'held' && !isOutdated() && lease.end_ms - now() < lease.ttl_ms / 3;
const endOf = lease => (lease.state === 'held' ? Math.max(now(), lease.since_ms) : lease.end_ms);
const heldAt = (row, time) =>
  row.leases.filter(lease => lease.since_ms <= time && time < endOf(lease));
const urgency = row => 2 * Math.sign(row.refusals.length) + Math.sign(row.lost.length);
const emptyRow = name => ({
  name, leases: [], held: [], lost: [], waiting: [], delays: [], refusals: [],
  holders: 0, queueLength: 0, mayForce: false, kind: '', slots: 0, slotMap: null, shares: [],
  workers: 0,
});
/** Whether the response omits leases. With many holders, it has only the oldest leases. */
const lacksLeases = row => row.holders > row.held.length;
const shareOf = (row, slot) =>
  row.shares.find(({ runs }) => runs.some(({ first, last }) => first <= slot && slot <= last));
const searchedSlot = row =>
  (splitName(view.prefix).resource === row.name ? splitName(view.prefix).slot : null);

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
  const held = holders.map(({ holder }) => holder || 'unnamed')
    .map(name => share(name, colorOf(name), { isHeld: true }));
  const unowned = share('no owner', 'warning', { isUnowned: true });
  const unknown = share('not loaded', 'neutral');
  const owned = holders.flatMap((holder, index) => holder.slots.map(slot => [slot, held[index]]));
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
function rowsOf(answer) {
  const { from, to } = timeWindow();
  const rows = new Map();
  const rowOf = name => rows.get(name) ?? rows.set(name, emptyRow(name)).get(name);
  for (const summary of answer?.resources ?? []) {
    const { resource, holders, queue_length, may_force, slot_map, workers } = summary;
    Object.assign(rowOf(resource),
      { holders, workers, queueLength: queue_length, mayForce: may_force },
      slot_map && { slotMap: slot_map, shares: sharesOf(slot_map) });
  }
  for (const claim of answer?.claims ?? []) {
    const living = { held: 'held', waiting: 'waiting', lock_delay: 'delays' }[claim.state];
    const isShown = (!living || living === 'held') && claim.since_ms <= to
      && endOf(claim) + (claim.lock_delay_ms ?? 0) >= from;
    if (!living && !isShown) continue;
    const row = rowOf(claim.resource);
    claim.holder ||= 'unnamed';
    if (living) row[living].push(claim);
    if (isShown) row.leases.push(claim);
    if (isLost(claim)) row.lost.push(claim);
    if (living !== 'waiting') Object.assign(row, { kind: claim.kind, slots: claim.slots });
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
    // A truncated response has live claims only for the first resources by name.
    row.lacksClaims = answer.more_resources && row.name > answer.resources.at(-1).resource;
  }
  return rows;
}

/** Removes the rows of a shard group's workers, unless the search leaves the group itself out. */
function foldWorkers(rows) {
  for (const { name, leases, held, waiting } of [...rows.values()]) {
    const suffix = `/workers/${(leases[0] ?? waiting[0])?.holder}`;
    const group = name.slice(0, -suffix.length);
    if (!name.endsWith(suffix) || !matchesSearch(group)) continue;
    const isLive = /^shards=\d/.test(held[0]?.note);
    if (!isLive && rows.get(group)?.kind !== 'slot') continue;
    rows.delete(name);
    // The response has live workers only if no shard has an owner.
    if (isLive && !rows.has(group)) rows.set(group, emptyRow(group));
    if (isLive && !rows.get(group).holders) rows.get(group).workers += 1;
  }
  return rows;
}

/** The line below the name of a resource. */
function summaryOf(row) {
  if (row.lacksClaims) return 'select it to see its holder';
  if (view.at) {
    const then = heldAt(row, view.at);
    if (lacksLeases(row)) return `${number(then.length)}+ holders at ${clock(view.at)}`;
    const isKnown = view.at >= (row.answer ?? answers.list).since_ms;
    const single = then[0]?.holder ?? (isKnown ? 'free' : 'unknown');
    return `${then.length > 1 ? count(then.length, 'holder') : single} at ${clock(view.at)}`;
  }
  const [lease] = row.held;
  let state = row.leases.length ? 'free' : 'no lease in this range';
  if (lease?.kind === 'slot') state = `${number(row.holders)} of ${count(lease.slots, 'slot')}`;
  else if (lease) state = lease.kind === 'shared' ? count(row.holders, 'reader') : lease.holder;
  else if (row.delays.length) state = `closed for another ${span(row.delays[0].end_ms - now())}`;
  else if (row.holders) state = count(row.holders, 'holder');
  const slot = searchedSlot(row);
  if (slot !== null && row.slotMap) {
    const { name, isHeld } = shareOf(row, slot) ?? { name: 'no such slot' };
    state = `#${slot}: ${isHeld ? 'held by ' : ''}${name}`;
  }
  const detail = row.queueLength ? `${number(row.queueLength)} waiting`
    : !lacksLeases(row) && row.leases.length > row.held.length + 3
      && count(row.leases.length, 'lease');
  return present([isOutdated() && 'outdated', state,
    row.workers && count(row.workers, 'worker'), detail]).join(' · ');
}

// ---- The drawing ----

const ruler = document.createElement('canvas').getContext('2d');
ruler.font = `600 11.5px ${getComputedStyle(document.body).fontFamily}`;
// The UI uses tabular digits, but the canvas does not, so measure each digit as a zero.
const widthOf = text => ruler.measureText(text.replace(/\d/g, '0')).width;
const rect = (style, left, right, y, height, rx = 0) =>
  svg(`rect.${style}`, { x: left, y, width: Math.max(0, right - left), height, rx });
const text = (style, x, y, ...content) => svg(`text.${style}`, { x, y }, content);
const line = (style, x1, y1, x2, y2) => svg(`line.${style}`, { x1, y1, x2, y2 });

/** Maps times to pixels, and chooses the ticks of the axis. */
function makeScale() {
  const { from, to, range } = timeWindow();
  const label = parseFloat(getComputedStyle($('#scroller')).getPropertyValue('--label'));
  const width = $('#scroller').clientWidth - label;
  const [left, right] = [48, width - 24];
  const x = time => Math.round(left + (right - left) * clamp((time - from) / range, 0, 1));
  const step = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 10800, 21600, 43200]
    .map(seconds => seconds * SECOND).find(ms => (right - left) * ms / range >= 72)
    ?? Math.ceil(range / DAY / 4) * DAY;
  const ticks = [];
  for (let time = Math.ceil(from / step) * step; time <= to; time += step) ticks.push(time);
  return { from, to, width, left, right, x, step, ticks };
}

/** The periods for which the node has no complete history. */
function gapsOf({ since_ms, gaps }, { from, to }) {
  return [{ from_ms: 0, to_ms: since_ms, leases_missing: true }, ...gaps]
    .filter(gap => gap.to_ms > from && gap.from_ms < to);
}

/** The drawing of one row: `shapes` between the grid and the lines for special times. */
function plot(scale, height, gaps, shapes) {
  const upright = (style, time) => rect(style, scale.x(time), scale.x(time) + 1, 0, height);
  return svg('svg', { width: scale.width, height },
    svg('g', scale.ticks.map(time => upright('grid', time)),
      gaps.map(gap => rect('unknown', scale.x(gap.from_ms), scale.x(gap.to_ms), 0, height))),
    svg('g', shapes),
    scale.to === now() && upright('now', scale.to), view.at && upright('chosen.faint', view.at));
}

function drawAxis(scale) {
  const flags = present([
    scale.to === now() && { style: 'now', x: scale.right, title: problems.list ? 'last' : 'now' },
    view.at && { style: 'chosen', x: scale.x(view.at), title: clock(view.at) },
  ]).map(flag => ({ ...flag, half: widthOf(flag.title) / 2 + 6 }));
  const tickTitle = time => (time % DAY ? clock(time).slice(0, scale.step < MINUTE ? 8 : 5)
    : date(time));
  const isFree = time => scale.x(time) < scale.width - 28
    && flags.every(({ x, half }) => Math.abs(scale.x(time) - x) > half + 30);
  return html('div.row', html('div.label.dim', `${date(scale.to)} · UTC`),
    svg('svg', { width: scale.width, height: 30, 'data-action': 'pickTime' },
      svg('title', 'Click to go to this time'),
      scale.ticks.filter(isFree).map(time => text('middle', scale.x(time), 16, tickTitle(time))),
      flags.map(({ style, x, half, title }) => [
        rect(style, x - half, x + half, 6, 19, 5), rect(style, x, x + 1, 24, 6),
        text('middle.bold.on-mark', x, 15.5, title)])));
}

function drawLeaders(scale) {
  const { leaders } = answers.list;
  const [terms, outages] = [[], []];
  leaders.forEach(({ name, from_ms, to_ms }, index) => {
    if (to_ms < scale.from || from_ms > scale.to) return;
    const [left, right] = [scale.x(from_ms), scale.x(to_ms)];
    const before = leaders[index - 1];
    const outage = before?.name === '' && before.to_ms > scale.from
      ? `after ${span(before.to_ms - before.from_ms)} without a leader` : '';
    const title = name || `no leader for ${span(to_ms - from_ms)}`;
    const fits = content => widthOf(content) + 20 < right - left;
    (name ? terms : outages).push(svg(`g.${name ? 'neutral' : 'warning'}`,
      svg('title', `${title}: ${moment(from_ms)} to ${moment(to_ms)}`),
      name ? rect('bar', left + 1, right, 10, 20, 4)
        : rect(right - left > 12 ? 'silence' : 'expiry',
          Math.min(left, right - 4), right, 8, 24, 2),
      fits(title) && text(name && 'on-bar', left + 9, 20, svg('tspan.bold', title),
        outage && fits(title + outage) && svg('tspan', { dx: 9 }, outage))));
  });
  // The gaps between leader spans, which no node has recorded.
  const gaps = [...leaders, { from_ms: answers.list.now_ms }]
    .map(({ from_ms }, index) => ({ from_ms: leaders[index - 1]?.to_ms ?? 0, to_ms: from_ms }))
    .filter(gap => gap.to_ms > Math.max(gap.from_ms, scale.from) && gap.from_ms < scale.to);
  const width = scale.x(leaders[0]?.from_ms ?? scale.to) - scale.left;
  const gapTitle = width > 80 && text('middle', scale.left + width / 2, 20, 'no history');
  return html('div.row', html('b.label', 'Leader of the cluster'),
    plot(scale, 40, gaps, [gapTitle, terms, outages]));
}

/**
 * Puts the leases of a row into lanes. Each slot has its lane, and readers take any free lane. An
 * exclusive lease covers all lanes, but in the selected row a few such leases are staggered.
 */
function arrange(row, scale, isSelected) {
  const bars = row.leases.map(lease => ({
    lease, left: scale.x(lease.since_ms), right: scale.x(endOf(lease)),
    lane: 0, merged: 1, others: 0,
  }));
  const areStairs = isSelected && !row.slotMap && bars.length <= 6
    && row.leases.every(lease => lease.kind === 'exclusive');
  if (areStairs) {
    return { bars: bars.map((bar, lane) => ({ ...bar, lane })), lanes: bars.length, areStairs };
  }
  const allSlots = new Set([row.slotMap && searchedSlot(row),
    ...[...row.lost, ...row.leases].map(lease => lease.slot)]);
  allSlots.delete(null);
  const slots = [...allSlots].slice(0, isSelected ? 16 : SLOT_LANES_MAX).sort((a, b) => a - b);
  const [shown, last] = [[], new Map()];
  for (const bar of bars) {
    const { kind, slot, state, since_ms } = bar.lease;
    const isTaken = lane => last.has(lane) && endOf(last.get(lane).lease) > since_ms;
    if (kind === 'slot') bar.lane = slots.indexOf(slot);
    while (kind === 'shared' && isTaken(bar.lane) && bar.lane < (isSelected ? 7 : 1)) bar.lane += 1;
    const before = last.get(bar.lane);
    const areTiny = before && bar.right - bar.left < 5 && bar.left - before.right < 3
      && (before.merged > 1 || before.right - before.left < 5);
    if (kind === 'shared' && isTaken(bar.lane)) {
      before.others += 1;
      before.right = Math.max(before.right, bar.right);
    } else if (areTiny && state === before.lease.state && state !== 'held') {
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
  const isHeld = lease.state === 'held';
  const right = bar.right - (bar.right < scale.right ? 1 : 0);
  const left = Math.min(bar.left, right - 3);
  const middle = y + height / 2;
  if (merged > 1) {
    const title = `${count(merged, 'lease')}${isLost(lease) ? ` ${lease.state}` : ''}`;
    return svg(`g.${isLost(lease) ? 'warning' : colorOf(lease.holder)}`, svg('title', title),
      rect(right - left > 8 ? 'bar' : 'edge', left, right, y, height, 2),
      widthOf(title) + 14 < right - left && text('on-bar.bold', left + 9, middle, title));
  }
  const isSilent = lease.state === 'expired' || isLate(lease);
  const silence = isSilent ? Math.max(left, scale.x(lease.renewed_ms)) : right;
  const name = lease.holder + (others ? ` and ${number(others)} more` : '');
  const token = others ? '' : shortToken(lease.token).replace(/^\d/, 'token $&');

  // The label takes the first place that is wide enough: the bar, its hatched part, or a side.
  const places = present([
    { style: 'on-bar', x: left + 9, room: (areStairs ? silence : right) - left - 13 },
    areStairs && { style: 'ink', x: silence + 7, room: right - silence - 13 },
    areStairs && { style: 'ink.end', x: left - 8, room: left - 12 },
    areStairs && !isLost(lease) && { style: 'ink', x: right + 8, room: scale.right - right - 12 },
  ]);
  const place = places.find(({ room }) => room >= widthOf(name)) ?? places[0];
  const title = shorten(name, place.room);
  const hasToken = title === name && widthOf(name + token) + 6 <= place.room;
  const titleEnd = place.style === 'ink.end' ? left : place.x + widthOf(title + token) + 6;
  const fits = (content, from) => widthOf(content) + 16 < right - Math.max(from, titleEnd);
  const remark = isHeld && !isSilent && present([
    lease.since_ms < scale.from && `held for ${span(now() - lease.since_ms)}`,
    lease.note && `note: ${lease.note}`]).join(' · ');
  const ending = isHeld ? 'now' : `${moment(lease.end_ms)}, ${lease.state}`;
  const styles = present([areStairs && 'strong', isHeld && isOutdated() && 'outdated']);
  return svg(`g.${colorOf(lease.holder)}.${styles.join('.')}`,
    svg('title', `${name}, token ${lease.token}\n${moment(lease.since_ms)} to ${ending}`),
    rect('bar', left, right, y, height, 4),
    isSilent && rect('silence', silence, right, y, height),
    lease.since_ms >= scale.from && rect('edge', left, left + 3, y, height, 1.5),
    lease.state === 'expired' && rect('expiry', right - 3, right, y, height, 1),
    wasTaken(lease) && rect('forced', right - 3, right, y - 2, height + 4, 1),
    title && text(place.style, place.x, middle, svg('tspan.bold', title),
      hasToken && svg('tspan', { dx: 6 }, token)),
    isSilent && fits('no renewal', silence) && text('middle.bold.warning',
      (Math.max(silence, titleEnd) + right) / 2, middle, 'no renewal'),
    remark && fits(remark, left) && text('on-bar.end', right - 9, middle, remark),
    isLost(lease) && areStairs
      ? text('end.bold.warning', Math.max(right - 6, 48), y + height + 10, lease.state)
      : wasTaken(lease) && fits(lease.state, left)
        && text('end.bold.ink', right - 9, middle, lease.state));
}

function shorten(content, room) {
  const width = widthOf(content);
  if (width <= room) return content;
  const length = Math.floor(content.length * (room - 12) / width);
  return length < 4 ? '' : `${content.slice(0, length)}…`;
}

/** Keeps the end of a name, because the names of workers often differ only there. */
function shortenStart(name, room) {
  const reverse = content => [...content].reverse().join('');
  return widthOf(name) <= room ? name : reverse(shorten(reverse(name), room));
}

function drawDelay(from, to, { y, height }, scale) {
  const [left, right] = [scale.x(from), scale.x(to)];
  return [rect('delay', left, right, y, height, 4),
    right - left > 70 && text('middle.bold', (left + right) / 2, y + height / 2, 'lock-delay')];
}

/** A cross, and a line from the end of the lease that had the refused token. */
function drawRefusal(refusal, bar, y, radius, scale) {
  const [x, width] = [scale.x(refusal.time_ms), 2 * radius];
  return svg('g.refusal',
    svg('title', `${moment(refusal.time_ms)}: the store refused token ${refusal.token}`,
      ` for ${refusal.resource}`),
    bar && bar.right < x && line('late', bar.right, y, x, y),
    svg('circle.halo', { cx: x, cy: y, r: radius * 1.5 }),
    svg('use', { href: '#cross', x: x - radius, y: y - radius, width, height: width }));
}

/** The caption of a refusal: beside its cross, or in a line of its own at the top of the row. */
function drawCaption(refusal, y, isBeside, scale) {
  const x = scale.x(refusal.time_ms);
  const [write, read] = isOlder(refusal) ? ['Late write', 'Late read'] : ['Write', 'Read'];
  const title = svg('tspan.bold.large', `${refusal.is_write ? write : read} refused`);
  const reason = isOlder(refusal) ? `token ${shortTokens(refusal).join(' is older than ')}`
    : `token ${refusal.token} had no live lease here`;
  if (isBeside) {
    return [text('failure', x + 22, y - 8, title), text('failure', x + 22, y + 8, reason)];
  }
  const right = clamp(x + 10, widthOf(title.textContent + reason) + 34, scale.right - 6);
  return [line('pointer', x, 27, x, y - 10),
    text('failure.end', right, 17, title, svg('tspan', { dx: 8 }, reason))];
}

function drawWaiter({ holder, since_ms }, y, scale) {
  const x = scale.x(since_ms);
  const title = `${shorten(holder, 150)} waits`;
  const fitsLeft = widthOf(title) + 12 < x;
  return svg(`g.${colorOf(holder)}.${isOutdated() ? 'outdated' : ''}`,
    line('wait', fitsLeft ? x : x + widthOf(title) + 14, y, scale.right, y),
    svg('circle.joined', { cx: x, cy: y, r: 3.5 }),
    fitsLeft ? text('end', x - 10, y, title) : text('', x + 10, y, title));
}

/** Fills a slot's lane if the response omits its lease, so that the slot does not look free. */
function drawMissingLease(row, slot, y, height, scale) {
  const share = shareOf(row, slot);
  const isOwn = lease => lease.slot === slot;
  if (!lacksLeases(row) || !share || share.isUnowned || row.held.some(isOwn)) return null;
  const left = scale.x(row.leases.findLast(isOwn)?.end_ms ?? scale.from);
  const title = share.isHeld ? `${share.name} holds it now; the start is not loaded` : share.name;
  return svg(`g.${share.tone}`, svg('title', title),
    rect('missing', left, scale.right, y, height, 4),
    text('on-bar', left + 9, y + height / 2, shorten(title, scale.right - left - 13)));
}

/** A grid with a line for each share and a column for each slot. It has no time axis. */
function drawShares(row, scale) {
  const { shares, slotMap: { slots } } = row;
  const shown = shares.filter((share, index) => index < OWNERS_MAX || !share.isHeld);
  const hidden = shares.length - shown.length;
  const names = clamp(Math.max(...shown.map(({ name }) => widthOf(name))), 60, scale.width / 4);
  const [left, right] = [scale.left + names + widthOf(number(slots)) + 28, scale.right - 10];
  const cell = (right - left) / slots;
  const x = slot => Math.min(left + slot * cell, right - 1);
  const yOf = index => 41 + 14 * index;
  const unowned = shares.find(share => share.isUnowned);
  const remarks = present([hidden && `and ${count(hidden, 'more holder')}`,
    unowned && `No owner: ${slotRanges(unowned.runs, Math.floor(scale.width / 130))}`]);
  const height = yOf(shown.length + remarks.length) + 2;
  return svg(`svg.shares.${isOutdated() ? 'outdated' : ''}`, { width: scale.width, height },
    rect('frame', scale.left, scale.right, 9, height - 10, 6),
    text('bold', scale.left + 10, 23, 'Owners now'),
    text('', left, 23, '#0'), text('end', right, 23, `#${slots - 1}`),
    shown.map(({ name, tone, size, runs }, index) => svg(`g.${tone}`,
      text('', scale.left + 10, yOf(index), shortenStart(name, names)),
      text('end.bold.ink', left - 8, yOf(index), number(size)),
      svg('title', `${name}: ${slotRanges(runs, 100)}`),
      rect('grid', left, right, yOf(index) - 5, 10),
      svg('path.edge', { d: runs.map(({ first, last }) => `M${x(first)} ${yOf(index) - 5}`
        + `h${Math.max(1, (last - first + 1) * cell)}v10H${x(first)}z`).join('') }))),
    cell >= 8 && Array.from({ length: slots - 1 }, (_, slot) =>
      rect('gap', x(slot + 1) - 1, x(slot + 1) + 1, yOf(0) - 7, 14 * shown.length)),
    remarks.map((remark, index) => text('', scale.left + 10, yOf(shown.length + index), remark)));
}

function drawResource(row, scale, isSelected) {
  const { bars, lanes, areStairs, slots = [], hiddenSlots } = arrange(row, scale, isSelected);
  const barOf = refusal => bars.find(bar => bar.lease === refusal.lease);
  const height = areStairs ? 26 : lanes > 1 ? 20 : 24;
  const shapes = [];

  const newest = isSelected && row.refusals.toSorted((a, b) => a.time_ms - b.time_ms).at(-1);
  const hasOwnLane = refusal => areStairs && barOf(refusal);
  const isBeside = newest && hasOwnLane(newest) && scale.x(newest.time_ms) < scale.right - 190;
  const top = (lanes > 1 && !areStairs ? 9 : 13) + (newest && !isBeside ? 20 : 0);
  let bottom = top;
  for (const bar of bars) {
    const coversAll = !areStairs && bar.lease.kind === 'exclusive';
    bar.y = areStairs ? bottom : top + bar.lane * (height + 4);
    bar.height = coversAll ? lanes * (height + 4) - 4 : height;
    bottom = bar.y + height + (isLost(bar.lease) ? 20 : 6);
  }
  if (!areStairs || !bars.length) bottom = top + Math.max(1, lanes) * (height + 4);
  const firstLane = { y: top, height };

  slots.forEach((slot, lane) => shapes.push(
    text('end', scale.left - 6, top + lane * (height + 4) + height / 2, `#${slot}`),
    drawMissingLease(row, slot, top + lane * (height + 4), height, scale)));
  for (const [index, bar] of bars.entries()) {
    const { state, end_ms, lock_delay_ms } = bar.lease;
    const next = bars[index + 1];
    if (state !== 'held' && lock_delay_ms) {
      shapes.push(drawDelay(end_ms, end_ms + lock_delay_ms, bar, scale));
    }
    if (areStairs && next && next.left - bar.right < 4) {
      shapes.push(line('link', bar.right - .5, bar.y + height, bar.right - .5, next.y + 2));
    }
  }
  if (row.delays.length && !bars.length && scale.to === now()) {
    shapes.push(drawDelay(scale.from, scale.to, firstLane, scale));
  }
  // Draw lost leases last, because a tiny neighbour could cover them.
  for (const bar of bars.toSorted((a, b) => isLost(a.lease) - isLost(b.lease))) {
    shapes.push(drawBar(bar, scale, areStairs));
  }
  for (const refusal of row.refusals.slice(-EVENTS_MAX)) {
    // In a shared lane the line runs below the bars, so that it does not cross the next label.
    const lane = barOf(refusal) ?? firstLane;
    const y = lane.y + (hasOwnLane(refusal) ? lane.height / 2 : lane.height + 2);
    shapes.push(drawRefusal(refusal, barOf(refusal), y, hasOwnLane(refusal) ? 10 : 7, scale),
      refusal === newest && drawCaption(refusal, y, isBeside, scale));
  }

  const addLine = draw => {
    shapes.push(draw(bottom + 11));
    bottom += 22;
  };
  const addRemark = content => addLine(y => text('', scale.left, y, content));
  if (hiddenSlots) addRemark(`and ${count(hiddenSlots, 'more slot')}`);
  const waiters = isSelected ? row.waiting.filter(claim => claim.since_ms <= scale.to) : [];
  for (const waiter of waiters.slice(0, 4)) addLine(y => drawWaiter(waiter, y, scale));
  if (waiters.length > 4) addRemark(`and ${number(row.queueLength - 4)} more in the queue`);
  const gaps = gapsOf(row.answer ?? answers.list, scale);
  return plot(scale, bottom + (lanes > 1 ? 5 : 9), gaps, shapes);
}

// ---- The header and the servers ----

/** The colour and text of the health badge. */
function verdict() {
  const { health } = answers;
  if (problems.health?.reason === 'UNREACHABLE') return ['failure', 'No connection.'];
  if (problems.health || isLockedOut()) return ['neutral', 'No access.'];
  if (!health) return ['neutral', 'Connecting…'];
  const spare = health.spare_voters;
  const detail = !health.cluster_id ? '' : !health.leader_id ? 'No leader can commit.'
    : health.verdict === 'down' ? '' : spare === 0 ? 'The cluster cannot lose a node.'
      : `The cluster survives the loss of ${spare === 1 ? 'one node' : `${spare} nodes`}.`;
  const tone = { healthy: 'ok', degraded: 'warning', down: 'failure' }[health.verdict];
  return [tone, `${sentence(health.verdict)} ${detail}`];
}

const toneOf = findings => (findings.some(({ severity }) => severity !== 'warning') ? 'failure'
  : findings.length ? 'warning' : '');

/** All servers refuse a viewer without permissions. That does not mean they are unhealthy. */
const isLockedOut = () => ['NOT_AUTHENTICATED', 'NOT_ALLOWED'].includes(problems.list?.reason)
  && !answers.health?.servers.some(server => !server.error);
const acceptsToken = () => (answers.health ?? problems.health)?.accepts_token;
const maySignIn = () => acceptsToken() && isSecureContext;

function serverCard(server, allFindings) {
  const findings = allFindings.filter(finding => finding.server === server.name);
  const about = check => toneOf(findings.filter(finding => finding.reason === check));
  const figure = (title, value, format, tone = '') =>
    value && html('div', html('dt', title), html(`dd.${tone}`, format(value)));
  /** A metric that is shown if `isUsual` is true, or if a finding refers to it. */
  const checked = (check, isUsual, ...content) =>
    (isUsual || about(check)) && figure(...content, about(check));
  const { name, address, role, version, unready, error } = server;
  const [isLeader, isStore] = [role === 'leader', server.kind === 'store'];
  const readiness = (title, good, bad) =>
    figure(title, unready ? bad : good, String, unready ? 'warning' : '');
  const tone = !server.up ? 'failure' : error ? 'warning' : toneOf(findings) || (unready ? 'warning' : 'ok');
  return html(`div.card.${problems.health ? 'outdated' : ''}`,
    html('h2.line', html(`i.dot.${tone}`), html('span.clip', name === address ? server.kind : name),
      (error || !isStore) && html(`span.tag.${isLeader ? 'leader' : error ? 'failure' : ''}`,
        error ? 'no answer' : role),
      html('code.right.dim.clip', { title: version && `version ${version}` }, address)),
    error ? html('p.dim.clip', { title: error }, sentence(error)) : html('dl',
      isStore ? readiness('Writes', 'accepted', 'refused')
        : isLeader ? figure('Term', server.term, String) : readiness('Log', 'in sync', 'not ready'),
      checked('SLOW_DISK', true, 'Fsync p99', server.sync_p99_us, latency),
      checked('SLOW_LINK', !isLeader, 'Round trip', server.round_trip_us, latency),
      checked('DISK_LOW', isLeader || isStore, 'Disk free', server.disk_free_bytes, size),
      checked('PAUSES', false, 'Pause p99', server.pause_p99_us, latency),
      checked('CLOCK_RATE', false, 'Clock', server.clock_rate_ppm,
        ({ value }) => `${value > 0 ? '+' : ''}${number(Math.round(value))} ppm`),
      checked('CERTIFICATE', false, 'Certificate', server.certificate_left_ms,
        ms => (ms > 0 ? `expires in ${span(ms)}` : 'has expired')),
      !['PAUSES', 'CLOCK_RATE', 'CERTIFICATE'].some(about)
        && figure('Up', server.uptime_ms, ms => span(ms - ms % (ms < MINUTE ? SECOND : MINUTE)))));
}

/** Findings with the same remedy share a row, because one cause often affects all nodes. */
function findingRows(findings) {
  const keyOf = ({ severity, reason, remedy }) => [severity, reason, remedy].join();
  return [...new Set(findings.map(keyOf))].map(key => {
    const group = findings.filter(finding => keyOf(finding) === key);
    const [{ severity, reason, remedy }] = group;
    const servers = [...new Set(group.map(({ server }) => server || 'cluster'))];
    return html(`div.finding.${toneOf(group)}`,
      html('div', html('b', `${severity}: ${reason}`), html('p.dim', servers.join(', '))),
      html('div', group.map(({ problem }) => html('p', problem))),
      facts({ Remedy: withCode(remedy) }));
  });
}

function renderHealth() {
  const { health } = answers;
  const [tone, summary] = verdict();
  const { servers = [], findings = [] } = (!isLockedOut() && health) || {};
  patch($('#cluster'), health?.cluster_id);
  patch($('#verdict'), html(`div.line.${tone}`, html('i.dot'), summary));
  patch($('#viewer'),
    health?.principal && health.principal !== 'anonymous'
      && html('span', html('span.zone', 'Signed in as '), html('code', health.principal),
        html('span.zone', ' · ')),
    html('span.zone', 'times in UTC'),
    maySignIn() && (sessionStorage.getItem('bearer')
      ? button('', 'signOut', {}, 'Sign out') : button('', 'signIn', {}, 'Sign in')));
  patch($('#servers'), servers.map(server => serverCard(server, findings)));
  patch($('#findings'), findingRows(findings));
}

// ---- The timeline ----

const message = (title, ...parts) => html('div.message', html('h2', title),
  present(parts).map(part => (part instanceof Node ? part : html('p', part))));

/** Explains why the timeline cannot be shown. */
function problemMessage({ reason, message: cause }) {
  const signIn = acceptsToken() && (isSecureContext
    ? button('', 'signIn', {}, 'Sign in')
    : 'This page sends a bearer token only over TLS or loopback. Forward its port to localhost, '
      + 'or start leasehold ui with --ui-cert and --ui-key.');
  switch (reason) {
    case 'NO_KEY':
      return message('This tab needs the key', 'Paste the full URL that leasehold ui has '
        + 'printed, with the part after #key=. Each start generates a new key.',
      acceptsToken() && 'A bearer token replaces the key only if each node has an access file.');
    case 'NOT_AUTHENTICATED':
      return message('Sign in to see the leases', html('p', withCode(sentence(cause))), signIn);
    case 'NOT_ALLOWED':
      if (signIn && !sessionStorage.getItem('bearer')) {
        return message('Sign in to see the leases', 'This needs a bearer token.', signIn);
      }
      return message('You need the “inspect” permission',
        `You may not see all resources${view.prefix && ` that begin with “${view.prefix}”`}.`,
        'Type a narrower prefix that your rule covers. Or ask an operator for a rule in the access '
        + 'file.', signIn);
    case 'UNREACHABLE':
      return message('No connection', cause, 'Check that leasehold ui still runs.');
    case 'OTHER_CLUSTER':
      return message('Another cluster answers', sentence(cause));
    case 'BAD_FIELD': case 'FORBIDDEN':
      return message('The request was refused', sentence(cause));
    default:
      return message('The cluster does not answer', sentence(cause),
        'The page retries every second. This command checks each server:',
        html('pre', 'leasehold doctor'));
  }
}

/** Offers the next longer range, because an incident is often older than the visible range. */
function widenButton() {
  const { from, range } = timeWindow();
  const longer = from > answers.list?.since_ms && RANGES.find(ms => ms > range);
  return longer && button('widen', 'range', { 'data-value': longer }, `Show ${span(longer)}`);
}

/** The content below the rows: why there are none, or that some are left out. */
function stateMessage(shown, found) {
  const { list } = answers;
  if (!list) return problems.list ? problemMessage(problems.list) : message('Loading…');
  if (found > shown || list.more_resources) {
    const total = answers.health?.claims;
    return html('p.more', total > ROWS_MAX && `The cluster has ${count(total, 'claim')}. `,
      `The page shows at most ${ROWS_MAX} resources. Type a prefix to narrow the list.`);
  }
  if (shown) return null;
  if (view.filter !== 'all' || view.prefix || view.at) {
    return message('No resource matches', 'Try a shorter prefix, another filter or range.',
      widenButton());
  }
  return message('No leases', 'No client holds a lease, and none has ended in this range. '
    + 'Try this:', html('pre', 'leasehold lock jobs/report -- sleep 20'), widenButton());
}

function notices(scale) {
  const { list } = answers;
  if (!list) return [];
  const last = list.leaders.at(-1);
  const outage = last?.name === '' ? ` since ${moment(last.from_ms)}` : '';
  const notice = (tone, title, rest) => html(`p.${tone}`, title && html('b', title, ' '), rest);
  return [
    problems.list ? notice('failure', `Outdated since ${moment(list.now_ms)}.`,
      `${sentence(problems.list.message)} The page retries every second.`)
      : !list.has_leader && notice('warning', `The cluster has no leader${outage}.`,
        'The history is still correct, but holders and queues may be outdated.'),
    list.more_leases && notice('neutral', '', `This range has too many leases, so some that ended `
      + `before ${moment(list.since_ms)} are left out. Type a prefix, or choose a shorter range.`),
    gapsOf(list, scale).filter(gap => gap.from_ms).slice(-2).map(gap => notice('neutral', '',
      `The history is uncertain from ${moment(gap.from_ms)} to ${moment(gap.to_ms)}. `
      + (gap.leases_missing ? 'Leases may be missing.'
        : 'The node was down or paused, so these times are estimates, and may be late.'))),
    list.notes.map(note => notice('neutral', '', sentence(note))),
  ];
}

function renderToolbar(rows) {
  const { range } = timeWindow();
  const choice = (action, value, isPressed, ...content) => button('', action,
    { 'data-key': value, 'data-value': value, 'aria-pressed': isPressed }, content);
  patch($('#filters'), Object.entries(FILTERS).map(([name, { title, tone, accepts }]) => {
    const found = tone && rows.filter(accepts).length;
    return choice('filter', name, view.filter === name, title,
      found && html(`b.${tone}`, number(found)));
  }));
  patch($('#ranges'), RANGES.map(ms => choice('range', ms, ms === range, span(ms))),
    button('', 'askTime', {}, 'Go to…'));
  const isLive = !view.at && !problems.list;
  patch($('#live'), button(`line.${isLive ? 'ok' : 'neutral'}`, 'live', {}, html('i.dot'),
    view.at ? 'Back to now' : 'Live'));
}

/** Elides the middle of a long name, because names often differ only at their end. */
const nameOf = ({ name }) => html('code', { title: name },
  html('span.clip', [...name].slice(0, -10).join('')), html('span', [...name].slice(-10).join('')));

function renderTimeline(rows) {
  const { list } = answers;
  const scale = makeScale();
  const found = list ? rows.filter(FILTERS[view.filter].accepts) : [];
  const rank = row => (row.name === view.resource ? 4 : urgency(row));
  const byName = (a, b) => (a.name < b.name ? -1 : 1);
  const shown = found.sort((a, b) => rank(b) - rank(a) || byName(a, b)).slice(0, ROWS_MAX);
  // Only one row is a tab stop. The arrow keys reach the others.
  const stop = [document.activeElement.dataset.key, view.resource]
    .find(name => shown.some(row => row.name === name));
  patch($('#notices'), notices(scale));
  patch($('#axis'), list && [drawAxis(scale), drawLeaders(scale)]);
  patch($('#rows'), shown.sort(byName).map((row, index) => html('div.row', {
    role: 'option', 'data-key': row.name, 'data-action': 'select', 'data-value': row.name,
    'aria-selected': row.name === view.resource, 'aria-label': `${row.name}: ${summaryOf(row)}`,
    tabindex: (stop ? row.name === stop : index === 0) ? 0 : -1,
  }, html('div.label', nameOf(row), html('div.dim.clip', summaryOf(row))),
  html('div.drawings', !view.at && row.slotMap?.slots > SLOT_LANES_MAX && drawShares(row, scale),
    drawResource(row, scale, row.name === view.resource)))));
  patch($('#state'), stateMessage(shown.length, found.length));
  patch($('#reach'), list && [
    `The history reaches back to ${moment(list.since_ms)} (from ${list.source})`,
    list.refusals_since_ms > Math.max(list.since_ms, scale.from)
      && `, refused writes since ${moment(list.refusals_since_ms)}`]);
}

// ---- The side panel ----

const section = (title, ...content) =>
  html('section', { 'data-key': title }, html('h3', title), content);
const facts = pairs => html('dl.facts', Object.entries(pairs)
  .map(([title, value]) => value && [html('dt', title), html('dd', value)]));
/** Marks the text between backticks as code. A quoted name in a command may contain backticks. */
const withCode = content => content.split(/`((?:'[^']*'|\\.|[^`'\\])*)`/)
  .map((part, index) => (index % 2 ? html('code', part) : part));
const fullToken = token =>
  html('code.token', html('span.dim', token.slice(0, -3)), html('b', token.slice(-3)));
const slotOf = claim => (claim.slot === null ? '' : `#${claim.slot}`);
const claimLine = (claim, name, remark, position) => html('div.line',
  position && html('span.dim', position), html(`i.swatch.${colorOf(claim.holder)}`),
  html(name, claim.holder), html('span.right.dim', remark));

function holderBlock(lease) {
  const left = clamp(lease.end_ms - now(), 0, lease.ttl_ms);
  const width = `${100 * left / lease.ttl_ms}%`;
  return html('div.holder', claimLine(lease, 'b', `for ${span(now() - lease.since_ms)}`),
    isOutdated() ? html('p', html('b.warning', 'Outdated. '), 'The lease may have ended.') : [
      svg(`svg.meter.${isLate(lease) ? 'warning' : colorOf(lease.holder)}`,
        svg('rect.edge', { width, height: 6, rx: 3 })),
      html('p.dim', `${span(left)} of ${span(lease.ttl_ms)} left`,
        isLate(lease) && html('b.warning', ` · no renewal since ${moment(lease.renewed_ms)}`))],
    facts({ Token: fullToken(lease.token), Slot: slotOf(lease), Note: lease.note }));
}

/** The slots without an owner come first, because the list of holders can be long. */
const sharesSection = ({ shares, slotMap: { holders } }) => section('Owners now',
  shares.filter(share => !share.isHeld).map(({ name, tone, size, runs }) =>
    html('p', html(`b.${tone}`, `${count(size, 'slot')}, ${name}: `), slotRanges(runs, 512))),
  shares.filter(share => share.isHeld).slice(0, ROWS_MAX).map(({ name, size }) =>
    claimLine({ holder: name }, 'span', count(size, 'slot'))),
  holders.length > ROWS_MAX && html('p.dim', `and ${number(holders.length - ROWS_MAX)} more`));

/** The events of a resource. `order` sorts the events of one instant: an end precedes a grant. */
function eventsOf(row) {
  const events = row.leases.flatMap(lease => {
    const { holder, token, state } = lease;
    const title = {
      released: `${holder} released its lease`,
      abandoned: `${holder} abandoned its lease`,
      expired: `The lease of ${holder} expired`,
      revoked: `The lease of ${holder} was revoked`,
      forced: `The lease of ${holder} was released by force`,
    }[state];
    const delay = lease.lock_delay_ms && `It had a lock-delay of ${span(lease.lock_delay_ms)}.`;
    return present([{
      time: lease.since_ms, order: 0, token, tone: colorOf(holder), title: `Granted to ${holder}`,
      detail: present([`Token ${shortToken(token)}`, slotOf(lease) && `slot ${slotOf(lease)}`,
        lease.kind === 'shared' && 'shared']).join(', '),
    }, title && {
      time: lease.end_ms, order: 1, token, tone: isLost(lease) ? 'warning' : 'neutral', title,
      detail: present([lease.explanation, delay]).join(' '), isIncident: isLost(lease),
    }]);
  });
  for (const refusal of row.refusals) {
    const [token, mark] = isOlder(refusal) ? shortTokens(refusal) : [refusal.token];
    events.push({
      time: refusal.time_ms, order: 2, token: refusal.token, tone: 'failure', isIncident: true,
      title: `The store refused a ${mark ? 'late ' : ''}${refusal.is_write ? 'write' : 'read'}`,
      detail: present([
        `It had token ${token}${refusal.lease ? ` of ${refusal.lease.holder}` : ''},`,
        mark ? `but the store had seen ${mark}.`
          : 'but that lease had ended, was for another resource, or was never granted.',
        refusal.principal && refusal.principal !== 'anonymous'
          && `The sender was ${refusal.principal}.`,
        refusal.count > 1 && `This happened ${number(refusal.count)} times.`]).join(' '),
    });
  }
  return events.map(event => ({ ...event, resource: row.name }));
}

/** The newest events first. If there are too many, routine events are dropped before incidents. */
function eventList(events, showsResource) {
  const newestFirst = (a, b) => b.time - a.time
    || Number(BigInt(b.token) - BigInt(a.token)) || b.order - a.order;
  const shown = events.sort((a, b) => !a.isIncident - !b.isIncident || newestFirst(a, b))
    .slice(0, EVENTS_MAX).sort(newestFirst);
  return [
    shown.map(({ time, tone, token, title, detail, resource }) =>
      html(`div.event.${tone}`, { 'data-key': `${token} ${title}` },
        button('dim', 'showEvent',
          { 'data-value': resource, 'data-time': time, title: `Go to ${iso(time)}` },
          !isToday(time) && html('div', date(time)), clock(time)),
        html('i.dot'),
        html('div', showsResource && html('code', resource), html('b', title),
          detail && html('p', detail)))),
    events.length > shown.length && html('p.dim',
      `${count(events.length - shown.length, 'more event')}. Choose a shorter range.`)];
}

function resourcePanel(row) {
  const then = heldAt(row, view.at);
  const more = (total, shown) =>
    total > shown.length && html('p.dim', `and ${number(total - shown.length)} more`);
  const events = eventsOf(row);
  const obstacle = !row.held.length ? 'No client holds this resource.'
    : !row.mayForce ? 'You need the “force” permission.' : isOutdated() && 'This needs a leader.';
  const ifBlocked = obstacle ? { disabled: '', title: obstacle } : {};
  return [
    html('header.line', html('h2', html('code', row.name)),
      row.kind && html('span.tag', row.kind === 'slot' ? count(row.slots, 'slot') : row.kind),
      button('', 'close', { 'aria-label': 'Close' }, '×')),
    html('footer.line', button('', 'copyLink', {}, 'Copy link'),
      button('right', 'askRevoke', ifBlocked, 'Revoke…'),
      button('danger', 'askForce', ifBlocked, 'Force release…')),
    html('div', { 'data-key': row.name },
      problems.detail && section('No details', html('p', sentence(problems.detail.message))),
      view.at && section(`Held at ${moment(view.at)}`,
        then.map(lease =>
          claimLine(lease, 'b', `${slotOf(lease)} token ${shortToken(lease.token)}`)),
        lacksLeases(row) ? html('p.dim', 'Some leases that are still held are not loaded.')
          : !then.length && html('p.dim', 'The history has no lease at this time.')),
      row.workers && section('Workers', button('', 'showWorkers', {},
        `Show ${count(row.workers, 'worker')}`)),
      row.slotMap?.slots > SLOT_LANES_MAX && sharesSection(row),
      section(`${row.holders > 1 ? 'Holders' : 'Holder'}${view.at ? ' now' : ''}`,
        row.held.map(holderBlock), more(row.holders, row.held),
        row.delays.map(claim => html('p', `The lock-delay of ${claim.holder} keeps `,
          `${slotOf(claim) || 'the resource'} closed for another ${span(claim.end_ms - now())}.`)),
        !row.holders && !row.delays.length && html('p.dim', 'No client holds this resource.')),
      row.queueLength && section('Waiting', row.waiting.map((claim, index) =>
        claimLine(claim, 'span', `${claim.explanation ? 'disconnected, ' : ''}for ${
          span(now() - claim.since_ms)}`, `${index + 1}`)),
      more(row.queueLength, row.waiting)),
      section('History', eventList(events),
        !events.length && html('p.dim', 'Nothing happened in this range.'), widenButton())),
  ];
}

function overviewPanel(rows) {
  const incidents = rows.filter(urgency).flatMap(eventsOf).filter(event => event.isIncident);
  const keys = (...names) => names.map(name => [html('kbd', name), ' ']);
  return [
    html('header.line', html('h2', 'Overview')),
    html('div', section('Lost leases and refused writes', eventList(incidents, true),
      !incidents.length && html('p.dim', 'There are none in this range.'), widenButton()),
    html('section.keys', html('h3', 'Keys'), facts({
      'Search': keys('/'), 'Choose a resource': keys('↑', '↓'), 'Show its details': keys('Enter'),
      'Move in time': keys('←', '→'), 'Close': keys('Esc'),
    }))),
  ];
}

const selectedRow = () => rowsOf(answers.detail ?? answers.list).get(view.resource)
  ?? emptyRow(view.resource);

function render() {
  const byName = foldWorkers(rowsOf(answers.list));
  const selected = view.resource && selectedRow();
  if (selected) selected.workers ||= byName.get(selected.name)?.workers ?? 0;
  if (selected && answers.detail && matchesSearch(selected.name)) {
    byName.set(selected.name, selected);
  }
  const rows = [...byName.values()];
  // In a narrow window the panel would cover the timeline.
  const selectsItself = maySelect && rows.length === 1 && !view.prefix && innerWidth > 1000;
  if (selectsItself) return change({ resource: rows[0].name });
  document.title = present([view.resource, 'Leasehold']).join(' · ');
  renderHealth();
  renderToolbar(rows);
  const isOpen = Boolean(selected && (answers.list || answers.detail));
  $('#panel').hidden = !isOpen && !answers.list;
  $('#panel').classList.toggle('open', isOpen);
  patch($('#panel'), isOpen ? resourcePanel(selected) : overviewPanel(rows));
  renderTimeline(rows);
  if (mustScroll && answers.detail) {
    mustScroll = false;
    $('#rows [aria-selected=true]')?.scrollIntoView({ block: 'nearest' });
  }
}

// ---- Actions ----

let toastTimer;
function toast(content, duration = 3 * SECOND) {
  patch($('#toast'), content);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => patch($('#toast')), duration);
}

/** Opens a dialog. `submit` gets the fields, and may throw an error for the dialog to show. */
function ask(dialog, submit) {
  const [form, error] = [dialog.querySelector('form'), dialog.querySelector('.error')];
  form.reset();
  patch(error);
  form.onsubmit = async event => {
    event.preventDefault();
    if (form.ariaBusy) return;
    form.ariaBusy = 'true';
    try {
      await submit(Object.fromEntries(new FormData(form)));
      dialog.close();
    } catch (problem) {
      patch(error, sentence(problem.message));
    }
    form.ariaBusy = null;
  };
  dialog.showModal();
}

/** The dialog captures the current tokens, so it can never end the lease of a later holder. */
function askToEnd({ action, title, effect, result }) {
  const { name: resource, held } = selectedRow();
  $('#end-title').textContent = $('#end-submit').textContent = title;
  $('#end-effect').textContent = effect;
  const tokens = [...new Set(held.map(lease => lease.token))];
  $('#end-leases').replaceChildren(html('b', html('code', resource)), ...tokens.map(token => {
    const leases = held.filter(lease => lease.token === token);
    const type = tokens.length > 1 ? 'radio' : 'hidden';
    return html('label.line', html('input', { type, name: 'token', value: token, required: '' }),
      facts({
        Holder: html('b', leases.map(lease => lease.holder).join(', ')),
        Token: fullToken(token), Slot: slotOf(leases[0]),
      }));
  }));
  ask($('#end-dialog'), async ({ token, reason }) => {
    await call(action, { resource, token, reason: reason.trim() });
    toast(`The lease with token ${shortToken(token)} ${result}.`);
    refreshHistory();
  });
}

const askRevoke = () => askToEnd({
  action: 'revoke', title: 'Revoke', result: 'is revoked, and ends soon',
  effect: 'The holder is told to stop, and cannot renew the lease. The lease ends when the holder '
    + 'releases it, or at its deadline. It never overlaps with the next one.',
});

const askForce = () => askToEnd({
  action: 'force-release', title: 'Force release', result: 'has ended',
  effect: 'The lease ends immediately, but its holder may still be working. Only storage that checks '
    + 'tokens refuses the holder’s late writes. Unless the holder is dead, revoke the lease instead.',
});

/** The link pins the time, so that it shows the same leases later. */
async function copyLink() {
  const { from, range } = timeWindow();
  const middle = Math.ceil((from + range / 2) / SECOND) * SECOND;
  const link = linkTo({ ...view, range, at: view.at ?? middle });
  try {
    await navigator.clipboard.writeText(link);
    toast('Link copied.');
  } catch {
    toast(['Copy this link: ', html('code', link)], 20 * SECOND);
  }
}

function setBearer(bearer) {
  if (bearer) sessionStorage.setItem('bearer', bearer);
  else sessionStorage.removeItem('bearer');
  refresh();
}

/** Moves the view to `time`, with a range of at most `rangeMax`. A future time means live mode. */
const goTo = (time, rangeMax = Infinity) => change({
  at: time < now() ? Math.max(SECOND, Math.round(time)) : null,
  range: Math.min(timeWindow().range, rangeMax),
});

/** The handlers of `data-action`. Each gets the `data-` attributes of its element and the click. */
const actions = {
  showWorkers: () => change({ prefix: `${view.resource}/workers/`, resource: '' }),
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
    const x = clientX - $('#axis svg').getBoundingClientRect().x;
    goTo(from + (to - from) * (x - left) / (right - left));
  },
  live: () => change({ at: null }),
  cancel: () => $('dialog[open]').close(),
  close() {
    $('#rows [aria-selected=true]')?.focus();
    change({ resource: '' });
  },
  askTime: () => ask($('#time-dialog'), fields => {
    const time = parseTime(fields.time.trim());
    if (time <= now()) return goTo(time);
    throw { message: `“${fields.time}” is not a past time. Write one like 03:12.` };
  }),
  signIn: () => ask($('#sign-in-dialog'), ({ bearer }) => setBearer(bearer.trim())),
  signOut: () => setBearer(null),
};

function onKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || $('dialog[open]')) return;
  const { key, target } = event;
  const row = target.closest('#rows .row');
  const isSearch = target === $('#prefix');
  const movesRows = row || isSearch || target === document.body;
  if (key === 'Escape' && isSearch) {
    if (view.prefix) change({ prefix: '' });
    else target.blur();
  } else if (key === 'Escape') {
    actions.close();
  } else if (key === '/' && !isSearch) {
    $('#prefix').focus();
    $('#prefix').select();
  } else if (key === 'Enter' && isSearch) {
    const rows = [...$('#rows').children].filter(node => matchesSearch(node.dataset.key));
    rows[0]?.focus();
    rows[0]?.click();
  } else if ((key === 'Enter' || key === ' ') && row) {
    row.click();
  } else if (key === 'ArrowDown' && movesRows) {
    (row ? row.nextSibling : $('#rows [tabindex="0"]'))?.focus();
  } else if (key === 'ArrowUp' && row) {
    (row.previousSibling ?? $('#prefix')).focus();
  } else if ((key === 'ArrowLeft' || key === 'ArrowRight') && !isSearch) {
    const { from, range } = timeWindow();
    const time = (view.at ?? from + range / 2) + (key === 'ArrowLeft' ? -range : range) / 4;
    if (view.at || key === 'ArrowLeft') goTo(Math.round(time / SECOND) * SECOND);
  } else {
    return;
  }
  event.preventDefault();
}

// ---- Start ----

// A shared link lacks the API key, so a new tab gets it from other tabs of the same origin.
const tabs = new BroadcastChannel('key');
tabs.onmessage = ({ data }) => {
  const key = sessionStorage.getItem('key');
  if (!data.key && key && answers.health) tabs.postMessage({ key });
  if (data.key && !answers.health) {
    sessionStorage.setItem('key', data.key);
    refresh();
  }
};

document.addEventListener('click', event => {
  const data = event.target.closest('[data-action]')?.dataset;
  if (data) actions[data.action](data, event);
});
document.addEventListener('keydown', onKey);
document.addEventListener('visibilitychange', refresh);
$('#prefix').addEventListener('input', ({ target }) => change({ prefix: target.value }));
addEventListener('hashchange', readUrl);
addEventListener('resize', render);
readUrl();
refreshHealth();
if (!sessionStorage.getItem('key')) tabs.postMessage({});
