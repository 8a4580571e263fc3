// The page polls instead of watching. A poll costs the same however many leases change, includes
// the waiters, and works in fallback mode.

const PAGE_ROWS = 50;
const POLL_MS = 1000;
const TIMEOUT_MS = 5000; // for each request
const MAX_PAGE = 1000; // the API's largest page
const MAX_INDEX = 100000; // leases that a search reads
const INDEX_MS = 3000; // pause between the reads of a search, for each page that it needed
const JOB_ROWS = 10;
const JOBS_POLL_MS = 20000; // each list of jobs costs 32 arbiter reads
const JOBS_TIMEOUT_MS = 10000; // longer than the member waits for the arbiter, so that its error arrives
const JOB_POLL_MS = 5000;
const TOKEN_KEY = `coordd-token:${location.pathname}`; // a proxy may serve several clusters

const $ = id => document.getElementById(id);
const count = n => Number(n).toLocaleString("en");
const dateTime = ms => new Date(Number(ms)).toISOString().replace(/\.\d+/, ""); // as in the keys of scheduled runs
const capitalize = s => s.charAt(0).toUpperCase() + s.slice(1);
const millis = us => `${(us / 1000).toFixed(1)} ms`;
const join = (...parts) => parts.filter(Boolean).join(" · ");

function duration(ms) {
  const s = Math.max(0, Math.floor(ms / 1000));
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => s >= size) ?? [1, "s"];
  return `${Math.floor(s / size)} ${unit}`;
}

// el builds an element from "tag.class.class". Strings become text nodes, never markup.
function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const node = document.createElement(tag);
  node.className = classes.join(" ");
  node.append(...children.filter(Boolean));
  return node;
}

function keyed(key, node) {
  node.dataset.key = key;
  return node;
}

// patch changes parent's children to match wanted. It keeps existing nodes, so that an update does
// not disturb the focus, the selection or a screen reader.
function patch(parent, ...wanted) {
  wanted = [...el("div", ...wanted).childNodes];
  const keys = new Set(wanted.map(node => node.dataset?.key));
  for (const old of [...parent.children]) if (!keys.has(old.dataset.key)) old.remove();
  wanted.forEach((node, i) => {
    const old = parent.childNodes[i];
    if (old?.nodeName !== node.nodeName || old.dataset?.key !== node.dataset?.key) {
      parent.insertBefore(node, old ?? null);
    } else if (node instanceof Text) {
      if (old.data !== node.data) old.data = node.data;
    } else {
      old.className = node.className;
      old.ariaLabel = node.ariaLabel;
      if (old.tabIndex !== node.tabIndex) old.tabIndex = node.tabIndex;
      patch(old, ...node.childNodes);
    }
  });
  while (parent.childNodes[wanted.length]) parent.lastChild.remove();
}

function notice(id, text) {
  $(id).hidden = !text;
  patch($(id), text);
}

async function get(path, query, signal, timeout = TIMEOUT_MS) {
  const token = sessionStorage.getItem(TOKEN_KEY);
  let response, text;
  try {
    response = await fetch(`../v1/${path}?${new URLSearchParams(query)}`, {
      headers: token ? { Authorization: `Bearer ${token}` } : {},
      signal: AbortSignal.any([signal, AbortSignal.timeout(timeout)]),
    });
    text = await response.text();
  } catch {
    throw new Error("this member does not respond");
  }
  signal.throwIfAborted();
  if (response.ok) return JSON.parse(text);
  let message = `HTTP status ${response.status}`;
  try {
    message = JSON.parse(text).error.message ?? message;
  } catch {} // a proxy's error page
  if (response.status === 401) signOut(token && `${capitalize(message.replace(/^not authenticated: /, ""))}.`);
  throw Object.assign(new Error(message), { denied: response.status === 403 });
}

// A Poller calls load repeatedly while the page is visible. load returns the data and the pause in
// milliseconds before the next call. retry returns the pause after an error.
class Poller {
  constructor(load, retry = () => POLL_MS) {
    Object.assign(this, { load, retry });
  }

  stop() {
    clearTimeout(this.timer);
    this.controller?.abort();
    this.running = false;
  }

  reset() {
    this.stop();
    this.data = this.error = this.updated = undefined;
  }

  async start() {
    this.stop();
    if (document.hidden || !$("sign-in").hidden) return;
    const { signal } = this.controller = new AbortController();
    this.running = true;
    const [data, pause, error] = await this.load(signal).catch(error => [null, this.retry(), error]);
    if (signal.aborted) return;
    if (error?.denied) this.data = this.updated = undefined;
    if (!error) Object.assign(this, { data, pause, updated: Date.now() });
    this.error = error;
    this.timer = setTimeout(() => this.start(), error?.denied ? 10 * POLL_MS : pause);
    render();
  }

  // stale also covers a slow response, and a page that was hidden or suspended.
  get stale() {
    return Boolean(this.data) && (Boolean(this.error) || Date.now() - this.updated > this.pause + 3 * POLL_MS);
  }
}

let query = "";
let limited = false; // the policy has denied a search
let cursors = []; // the last name on each earlier page
let shown = []; // the current page's leases, and the first of the next
let jobPage = 0;

const cluster = () => status.data?.cluster;
const inFallback = () => cluster()?.authority?.mode === "fallback";
const noArbiter = () => Boolean(cluster()) && !cluster().authority;
const domainPrefix = () => query.match(/^@[^/]+\//)?.[0] ?? "";

// read lists leases until it has enough. Authorization may shorten a page, so only next ends it.
async function read(prefix, after, enough, signal) {
  const leases = [];
  let pages = 0, next = after;
  do {
    const limit = pages++ ? MAX_PAGE : Math.min(enough, MAX_PAGE);
    const page = await get("leases", { prefix, after: next, limit }, signal);
    leases.push(...page.leases);
    next = page.next;
  } while (next && leases.length < enough);
  return { leases, after, pages, truncated: Boolean(next) };
}

const status = new Poller(async signal => {
  const data = await get("status", { verdict: true }, signal);
  // After a failover, do not sit out the long pause of fallback mode.
  if (data.cluster.epoch !== cluster()?.epoch || data.verdict.health !== status.data.verdict.health) list.stop();
  return [data, POLL_MS];
});

// In fallback mode, each list reads every lease from the arbiter, which may charge for it. The pause
// then grows by a millisecond per lease.
const listPause = () => inFallback() ? 5 * POLL_MS + Number(cluster().leases) : POLL_MS;

// list holds the current page of the names that start with the query.
const list = new Poller(async signal => {
  // Part of a name is usually not a prefix that a limited caller may read, and members log each denial.
  const none = { leases: [], after: "", pages: 1 }, partial = query !== domainPrefix();
  const skip = limited && partial && !inFallback() && !index.data?.leases.some(l => l.name.startsWith(query));
  const result = skip ? none : await read(query, cursors.at(-1) ?? "", PAGE_ROWS + 1, signal).catch(error => {
    if (!error.denied || !partial) throw error;
    limited = true;
    return none;
  });
  return [result, result.pages * listPause()];
}, listPause);

// index holds all leases during a search, because the API matches only the start of a name.
const index = new Poller(async signal => {
  const result = await read(domainPrefix(), "", MAX_INDEX, signal);
  return [result, result.pages * INDEX_MS];
}, () => 10 * POLL_MS);

const queue = new Poller(async signal => [await get("queue", { name: queue.name }, signal), 2 * POLL_MS]);

// jobs holds all jobs, with those that need attention first, and any pause of them all.
const jobs = new Poller(async signal => {
  const { jobs: listed, pause, unscheduled = [] } = await get("jobs", {}, signal, JOBS_TIMEOUT_MS);
  const all = listed.map(j => ({ ...j, state: JOB_STATES.find(s => s.test(j, pause)) }));
  all.sort((x, y) => !x.state.problem - !y.state.problem || JOB_STATES.indexOf(x.state) - JOB_STATES.indexOf(y.state));
  return [{ all, pause, unscheduled }, JOBS_POLL_MS];
}, () => JOBS_POLL_MS / 2);

// job holds the details of the job that the URL names.
const linkedJob = () => new URLSearchParams(location.hash.slice(1)).get("job");
const job = new Poller(async signal => [await get("job", { lease: linkedJob() }, signal, JOBS_TIMEOUT_MS), JOB_POLL_MS], () => JOB_POLL_MS);

// schedule runs the pollers that the page needs now.
function schedule() {
  const needs = [
    [status, true],
    [list, status.data || status.error],
    [index, query !== domainPrefix() && (!inFallback() || domainPrefix())],
    [queue, $("queue").open],
    [job, linkedJob()],
    [jobs, (status.data || status.error) && !noArbiter()],
  ];
  for (const [poller, needed] of needs) {
    if (!needed) poller.reset();
    else if (document.hidden) poller.stop();
    else if (!poller.running) poller.start();
  }
}

const BACKENDS = { raft: ["Raft", "good"], fallback: ["Arbiter", "warn"], importing: ["Importing", "accent"] };
const REASONS = {
  bootstrap: "Cluster created", takeover: "Takeover by the arbiter", forced: "Forced takeover",
  unstable: "Takeover from an unstable quorum",
  handover: "Planned switch to the arbiter", failback: "Failback started", imported: "Raft is serving",
  bump: "New epoch", raised: "Epoch raised", adopted: "Arbiter added", recovery: "Registers recovered",
};

function renderStatus({ cluster: c, verdict }) {
  const a = c.authority;
  $("health").className = `card ${{ HEALTHY: "good", DEGRADED: "warn" }[verdict.health] ?? "bad"}`;
  const healthy = verdict.health === "HEALTHY";
  const problems = verdict.problems.map(p => el("p", p.cause, el("small", `Next step: ${p.next_step}`)));
  patch($("health"), el("h2.dot", capitalize(verdict.health.toLowerCase())),
    ...healthy ? [el("p", "Leases are granted and all members are reachable.")] : problems);
  patch($("warnings"), ...healthy ? problems : []);
  patch($("survival"), ...verdict.survival ? survival(verdict.survival) : []);

  const tile = (label, value, detail, tone = "") => el("div.card", el("dt", label), el(`dd.${tone}`, value, el("small", detail)));
  const [backend, tone] = BACKENDS[a ? a.mode : "raft"] ?? ["Unknown", "bad"];
  const arbiterOK = a?.arbiter?.reachable && !a.arbiter.error;
  const stores = a?.arbiter?.stores ?? [], used = stores.filter(s => !s.unused);
  const storesUp = `${used.filter(s => s.reachable).length} of ${used.length}`;
  patch($("summary"),
    tile("Backend", backend, join(inFallback() && "fallback mode", a?.pinned && "pinned", `epoch ${c.epoch}`), tone === "good" ? "" : tone),
    tile("Raft leader", c.leader || "None", `term ${c.term}`),
    inFallback() ? tile("Leases", "–", "not counted in fallback mode") : tile("Leases", count(c.leases), c.serving && `${count(c.waiters)} waiting`),
    a ? tile("Arbiter", arbiterOK ? "Reachable" : "Failing", used.length === 1 ? "1 store" : `${storesUp} stores`,
      !arbiterOK ? "bad" : used.every(s => s.reachable) ? "" : "warn") : tile("Arbiter", "None", "Raft only"));

  const mixed = new Set(c.members.map(m => m.release).filter(Boolean)).size > 1;
  const sites = Map.groupBy(c.members.concat(c.unjoined).toSorted((x, y) => x.site.localeCompare(y.site) || x.name.localeCompare(y.name)), m => m.site);
  patch($("sites"), ...[...sites].flatMap(([site, members]) => [
    el("h3.bar", el("span", site || "No site"), el("span", `${members.filter(m => m.reachable).length} of ${members.length} reachable`)),
    ...members.map(m => member(m, mixed)),
  ]), stores.length > 0 && el("h3.bar", el("span", "Arbiter stores"), el("span", `${storesUp} reachable`)), ...stores.map(store));

  const changes = (a?.history ?? []).toReversed().map(h => el(`li.dot.${BACKENDS[h.mode]?.[1]}`, REASONS[h.reason] ?? h.reason,
    el("small", join(dateTime(h.at_unix_ms), `epoch ${h.epoch}`, h.node))));
  patch($("timeline"), ...changes, !changes.length && el("li.muted", a ? "No changes are known yet." : "This cluster has no arbiter to fail over to."));

  patch($("domains"), c.domains.length > 0 && "Delegated leases:",
    ...c.domains.map(d => keyed(`${d.name}/`, el(`button.badge.${d.blocked ? "bad" : "accent"}`, join(d.name, d.reported && count(d.leases))))));
}

// lossBadge qualifies the survived loss of a site as coordd status does.
function lossBadge(loss, tone) {
  const site = loss.replace("loss of ", "").toLowerCase();
  const within = name => name === site || ["aws", "azure"].includes(site) && name.includes(site);
  const n = tone === "good" && jobs.data?.all.filter(({ sites }) =>
    sites.some(s => s.live) && sites.every(s => !s.live || within(s.name.toLowerCase()))).length;
  return n ? el("span.badge.warn", `${loss}, except for ${count(n)} ${n === 1 ? "job" : "jobs"}`) : el(`span.badge.${tone}`, loss);
}

function survival(s) {
  const groups = [["Survives", s.survives, "good"], ["Needs coordd arbiter remove", s.needs_remove, "warn"],
    ["Does not survive", s.does_not_survive, "bad"], ["Unknown", s.unknown, "warn"]];
  return [...groups.map(([label, failures, tone]) =>
    failures.length > 0 && el("p", `${label}:`, ...failures.map(f => lossBadge(f, tone)))),
  s.hint && el("small", `To find out, ${s.hint}.`)];
}

function store(s) {
  const state = s.unused ? el("span.badge", "unused") : !s.reachable && el("span.badge.bad", "failed");
  return el("p.bar", el(`b.dot.${s.unused ? "muted" : s.reachable ? "good" : "bad"}`, s.store), state,
    el("small", join(s.site || s.provider || "no site", s.reachable ? s.round_trip_us > 0 && millis(s.round_trip_us) : s.error)));
}

function member(m, showRelease) {
  const notes = join(m.note, m.unsynced && "not synced", m.duplicates.length > 0 && "runs twice",
    m.no_arbiter ? "no arbiter" : m.failed_stores.length > 0 && "cannot use a store");
  const role = m.leader ? el("span.badge.accent", "leader") : el("span.badge", m.voter ? "voter" : "non-voter");
  return el("p.bar", el(`b.dot.${!m.reachable ? "bad" : notes ? "warn" : "good"}`, m.name),
    m.reachable ? role : el("span.badge.bad", "unreachable"),
    el("small", join(m.address, showRelease && m.release && `release ${m.release}`, m.reachable && join(m.round_trip_us > 0 && millis(m.round_trip_us), notes))));
}

const ownerName = o => o?.label || o?.host || "unnamed";
const ownerPlace = o => join(o?.label && o.host, o?.pid > 0 && `pid ${o.pid}`);
const ownerSite = o => o?.site && el("span.badge", o.site);

// compareNames orders by code point, as the API does. The < operator compares UTF-16 units.
function compareNames(x, y) {
  let i = 0;
  while (i < x.length && x[i] === y[i]) i++;
  return (x.codePointAt(i) ?? -1) - (y.codePointAt(i) ?? -1);
}

// otherMatches returns the next matches in the index whose names do not start with the query.
function otherMatches() {
  const text = query.slice(domainPrefix().length).toLowerCase(), after = list.data.after, found = [];
  for (const l of index.data?.leases ?? []) {
    l.text ??= [l.name, l.owner?.label, l.owner?.host, l.owner?.site].join("\n").toLowerCase();
    const matches = l.text.includes(text) || l.token === text;
    if (matches && !l.name.startsWith(query) && compareNames(l.name, after) > 0 && found.push(l) > PAGE_ROWS) break;
  }
  return found;
}

function leaseRow(l) {
  const waiters = l.waiters > 0 && keyed(l.name, el("button.badge.accent", count(l.waiters)));
  if (waiters) waiters.ariaLabel = `${l.waiters} waiting for ${l.name}`;
  return keyed(l.name, el("tr",
    el("td", l.name, l.broken && " ", l.broken && el("span.badge.bad", "broken")),
    el("td", ownerName(l.owner), " ", ownerSite(l.owner), " ", el("small", ownerPlace(l.owner))),
    el("td", el("code", l.token)),
    el("td", Number(l.acquired_at_unix_ms) > 0 && duration(list.updated - l.acquired_at_unix_ms)),
    el("td", waiters || el("span.muted", "0"))));
}

function renderLeases() {
  shown = list.data ? [...list.data.leases, ...otherMatches()].sort((x, y) => compareNames(x.name, y.name)) : [];
  patch($("rows"), ...shown.slice(0, PAGE_ROWS).map(leaseRow));
  $("rows").classList.toggle("stale", list.stale);
  $("previous").ariaDisabled = !cursors.length; // unlike disabled, this keeps the focus
  $("next").ariaDisabled = shown.length <= PAGE_ROWS;

  const error = list.error ?? index.error;
  const problem = join(list.stale && `This list is stale. It was read at ${dateTime(list.updated)}`, error && `Cannot list leases: ${error.message}`);
  notice("list-error", !status.stale && problem);
  const searching = index.running && !index.data;
  notice("empty", !shown.length && !error && (!list.data || searching ? "Loading…" : query ? "No leases match." : cursors.length ? "No more leases." : "No leases are held."));
  patch($("list-note"), join(`Page ${cursors.length + 1}`,
    (limited || sessionStorage.getItem(TOKEN_KEY)) && "only names that you may read",
    list.pause > 2 * POLL_MS && `refreshed every ${duration(list.pause)}`,
    searching && "searching all leases…",
    index.data?.pages > 1 && `names that start with the search text are live; other matches are from ${dateTime(index.updated)} (Enter searches again)`,
    index.data?.truncated && `only the first ${count(MAX_INDEX)} leases were searched for them`,
    inFallback() && !domainPrefix() && "in fallback mode, search matches only the start of a name, and waiters are those at this member"));
}

function renderQueue() {
  const waiters = queue.data?.waiters ?? [];
  patch($("queue-title"), queue.running && `Waiting for ${queue.name}`);
  patch($("waiters"), ...waiters.slice(0, PAGE_ROWS).map(w => el("li", ownerName(w.owner), " ", ownerSite(w.owner), el("small", join(ownerPlace(w.owner), `waiting for ${duration(w.waiting_ms)}`)))));
  notice("queue-note", queue.error ? `Cannot refresh the queue: ${queue.error.message}`
    : waiters.length > PAGE_ROWS ? `and ${count(waiters.length - PAGE_ROWS)} more` : queue.data && !waiters.length && "No clients are waiting.");
}

// Each outcome has a symbol, so that it does not depend on color.
const OUTCOMES = Object.fromEntries([
  ["COMPLETED", "completed", "✓", "good"], ["FAILED", "failed", "✕", "bad"], ["INTERRUPTED", "interrupted", "!", "warn"],
  ["STARTED", "running", "▸", "accent"], ["MISSED", "missed", "–", "bad"],
  ["SKIPPED", "skipped", "»", "muted"], ["CANCELED", "canceled", "■", "muted"],
  ["DROPPED", "dropped", "/", "muted"], ["CLEARED", "cleared", "○", "muted"],
].map(([id, name, symbol, tone]) => [`RUN_OUTCOME_${id}`, { name, symbol, tone }]));
const outcome = r => OUTCOMES[r?.dropped ? "RUN_OUTCOME_DROPPED" : r?.outcome]
  ?? { name: "unknown", symbol: "?", tone: "muted" };
const is = (r, name) => outcome(r).name === name;

// A job has the first state that matches. A state with a problem needs attention.
const reported = (state, tone, problem = state) => ({ name: capitalize(state), tone, problem, test: j => j.state === state });
const JOB_STATES = [
  { name: "Paused", tone: "bad", problem: "paused", test: (j, allPaused) => j.pause && !j.pause.manual || allPaused },
  reported("no scheduler", "bad", "without a scheduler"),
  reported("gave up", "bad"),
  reported("overdue", "bad"),
  reported("failing", "bad"),
  reported("incomplete", "warn"),
  reported("site lost", "warn", "lost a site"),
  reported("reload failed", "warn", "in a file that failed to reload"),
  reported("schedulers differ", "warn", "with schedulers that differ"),
  reported("one site", "warn", "at only one site"),
  { name: "Paused", tone: "warn", problem: "paused with a problem", test: j => j.pause && j.problems.length > 0 },
  { name: "Paused", tone: "muted", test: j => j.pause },
  { name: "Warning", tone: "warn", problem: "with schedule warnings", test: j => j.warnings.length > 0 },
  { name: "Draining", tone: "muted", test: j => j.state === "draining" },
  { name: "Running", tone: "accent", test: j => j.recent.some(r => is(r, "running")) },
  { name: "OK", tone: "good", test: j => j.recent.some(r => !r.dropped) },
  { name: "Not run yet", tone: "muted", test: () => true },
];

const ago = ms => `${duration(Date.now() - ms)} ago`;
const until = ms => ms > Date.now() ? `in ${duration(ms - Date.now())}` : "now";
const runResult = r => capitalize(outcome(r).name) +
  (r.dropped ? ", schedule changed" : r.exit_code ? `, exit ${r.exit_code}` : "");
const runIcon = o => el(`span.run.${o.name}.${o.tone}`, o.symbol);
const paused = p => `paused since ${dateTime(p.since_unix_ms)}` +
  (p.until_unix_ms > 0 ? ` until ${dateTime(p.until_unix_ms)}` : "") +
  `: ${p.reason}${p.manual ? "" : "; see coordd job resume --help"}`;
const stateBadge = s => el(`span.badge.${s.tone}`, s.name);
const siteBadge = s => el(`span.badge.${s.draining ? "muted" : s.live ? "good" : "bad"}`, s.name || "unnamed site",
  s.draining ? " draining" : s.live ? s.schedulers.length === 0 && " external" : " lost");
const jobLink = name => keyed(name, Object.assign(el("a", name), { href: `#job=${encodeURIComponent(name).replaceAll("%2F", "/")}` }));
const jobSchedule = j => j.schedule ? el("small", el("code", j.schedule), !/^(CRON_)?TZ=/.test(j.schedule) && " UTC") : el("small", "no schedule");

// jobTime formats a time in the zone of the job's schedule, as coordd job does.
const zoneFormats = new Map();
function jobTime(j, ms) {
  const timeZone = /^(?:CRON_)?TZ=(\S+)/.exec(j.schedule)?.[1] ?? "UTC";
  try {
    if (!zoneFormats.has(timeZone)) zoneFormats.set(timeZone, new Intl.DateTimeFormat("en", { timeZone, timeZoneName: "longOffset" }));
  } catch {
    return dateTime(ms); // the browser lacks the zone
  }
  const offset = /[+-]\d\d:\d\d/.exec(zoneFormats.get(timeZone).format(Number(ms)))?.[0] ?? "Z";
  const ahead = -Date.parse(`1970-01-01T00:00:00${offset}`);
  return ahead ? dateTime(Number(ms) + ahead).replace("Z", offset) : dateTime(ms);
}

// Keys are in UTC, so their dates can differ from the job's.
function jobKey(j, key) {
  const ms = Date.parse(key), local = ms && dateTime(ms) === key ? jobTime(j, ms) : key;
  return local === key ? key : `${key} (${local})`;
}

function runFacts(j, r) {
  const took = r.attempt > 0 && r.finished_at_unix_ms > 0 && !is(r, "cleared") &&
    `took ${duration(r.finished_at_unix_ms - r.started_at_unix_ms)}`;
  const isRetry = r.previous !== "RUN_OUTCOME_UNSPECIFIED", gaveUp = r.last && (is(r, "failed") || is(r, "interrupted"));
  return [
    join(`${r.attempt > 0 ? "Started" : "Due"} ${jobTime(j, r.started_at_unix_ms)}`, took),
    r.attempt > 0 && join(`Attempt ${r.attempt}`, isRetry && `previous: ${outcome({ outcome: r.previous }).name}`,
      r.trigger && "triggered", gaveUp && "gave up"),
    join(r.owner?.label, r.owner?.host, r.owner?.site),
  ].filter(Boolean);
}

// Only a strip's latest run is a tab stop. The arrow keys reach the others.
function runCell(j, r, latest) {
  const lines = [`Key ${jobKey(j, r.key)}`, ...runFacts(j, r)];
  const cell = keyed(r.key, runIcon(outcome(r)));
  cell.append(el("span.details", el("b", runResult(r)), ...lines.map(line => el("small", line))));
  return Object.assign(cell, { role: "img", ariaLabel: [runResult(r), ...lines].join(". "), tabIndex: latest ? 0 : -1 });
}

function jobRow(j) {
  const last = j.recent.find(r => is(r, "running")) ?? j.recent[0];
  const when = is(last, "running") ? `for ${duration(Date.now() - last.started_at_unix_ms)}`
    : last && ago(Number(last.finished_at_unix_ms) || last.started_at_unix_ms);
  const success = Number(j.last_success_unix_ms), next = Number(j.next_due_unix_ms);
  const time = (text, ms) => el("td", el("span", text), " ", el("small", jobTime(j, ms)));
  const none = text => el("td", el("span.muted", text));
  return [
    keyed(j.lease, el("tr",
      el("td", jobLink(j.lease), jobSchedule(j), el("div.sites", ...j.sites.map(siteBadge))),
      el("td", stateBadge(j.state)),
      last ? el("td", el("span", runResult(last)), " ", el("small", join(last.owner?.site, when))) : none("None"),
      success ? time(ago(success), success) : none("Never"),
      next ? time(until(next), next) : none("–"),
      el("td", el("div.runs", ...j.recent.map((r, i) => runCell(j, r, i === 0)).reverse())))),
    ...[j.pause && paused(j.pause), ...j.warnings].map((text, i) => text &&
      keyed(`${j.lease}\n${i}`, el("tr.warning", Object.assign(el("td", `${capitalize(text)}.`), { colSpan: 6 })))),
  ];
}

// renderAttention reports the jobs apart from the verdict, because a healthy cluster can have overdue jobs.
function renderAttention(troubled) {
  const groups = [...Map.groupBy(troubled, j => j.state)], unscheduled = jobs.data?.unscheduled ?? [];
  const n = troubled.length;
  $("attention").className = `card ${unscheduled.length ? "bad" : troubled[0]?.state.tone ?? ""} ${jobs.stale ? "stale" : ""}`;
  patch($("attention"), n > 0 && el("h2.dot", n === 1 ? "1 job needs attention" : `${count(n)} jobs need attention`),
    ...groups.map(([state, some]) => el("p", el("b", `${count(some.length)} ${state.problem}: `),
      ...some.slice(0, 3).flatMap((j, i) => [i > 0 && ", ", jobLink(j.lease)]), some.length > 3 && ", …")),
    unscheduled.length > 0 && el("h2.dot", "Some jobs cannot be scheduled"),
    ...unscheduled.slice(0, 10).map(u => el("p", `${capitalize(u.problem)}.`)));
}

function renderJobs() {
  const all = jobs.data?.all ?? [], text = $("job-search").value.trim().toLowerCase();
  const found = all.filter(j => j.lease.toLowerCase().includes(text) || j.state.name.toLowerCase() === text);
  const pages = Math.max(1, Math.ceil(found.length / JOB_ROWS)), token = sessionStorage.getItem(TOKEN_KEY);
  jobPage = Math.max(0, Math.min(jobPage, pages - 1));
  patch($("job-rows"), ...found.slice(jobPage * JOB_ROWS, (jobPage + 1) * JOB_ROWS).flatMap(jobRow));
  $("job-rows").classList.toggle("stale", jobs.stale);
  $("job-table").hidden = $("job-footer").hidden = !found.length;
  $("job-search").hidden = all.length <= JOB_ROWS && !text;
  $("job-refresh").hidden = noArbiter();
  $("job-pages").hidden = pages === 1;
  $("job-previous").ariaDisabled = jobPage === 0;
  $("job-next").ariaDisabled = jobPage === pages - 1;

  notice("job-error", !status.stale && jobs.error && join(jobs.data && `This list is stale. It was read at ${dateTime(jobs.updated)}`, `Cannot list jobs: ${jobs.error.message}`));
  notice("job-pause", jobs.data?.pause && `All jobs are ${paused(jobs.data.pause)}.`);
  notice("job-empty", !found.length && !jobs.error && (noArbiter() ? "Jobs need an arbiter to record their runs, and this cluster has none."
    : !jobs.data ? "Loading…" : all.length ? "No jobs match." : token ? "There are no jobs that you may read."
    : "No jobs yet. A job appears here when it runs with coordd run --schedule or --once."));
  patch($("job-note"), jobs.data && join(pages > 1 && `Page ${jobPage + 1} of ${pages}`, `${count(found.length)} ${found.length === 1 ? "job" : "jobs"}`,
    (limited || token) && "only names that you may read", `read at ${dateTime(jobs.updated)}`));
  renderAttention(all.filter(j => j.state.problem));
}

function jobSections({ job: j, next_unix_ms: next, triggers, last_failure: failure }) {
  const section = (name, title, ...content) => content.some(Boolean) && keyed(name, el("section", el("h3", title), ...content));
  const run = r => el("p", runIcon(outcome(r)), " ", el("b", runResult(r)), " ", el("code", jobKey(j, r.key)), el("small", join(...runFacts(j, r))));
  const site = s => el("p", siteBadge(s), ...s.schedulers.map(o => el("small", join(ownerName(o), ownerPlace(o)))),
    s.last_call_unix_ms > 0 && el("small", `last called ${jobTime(j, s.last_call_unix_ms)}`));
  const problems = j.problems.slice(j.pause && !j.pause.manual ? 1 : 0); // the first would repeat the pause
  const notes = [j.pause && paused(j.pause), ...problems.map(p => `this job ${p}`), ...j.warnings];
  return [
    el("div", el("p.sites", stateBadge(JOB_STATES.find(s => s.test(j))), jobSchedule(j)),
      ...notes.map(text => text && el("p.note", `${capitalize(text)}.`)),
      el("p", `Last success: ${j.last_success_unix_ms > 0 ? jobTime(j, j.last_success_unix_ms) : "never"}`)),
    section("sites", "Schedulers", ...j.sites.map(site)),
    section("next", "Next times", ...next.map(ms => el("p", el("code", jobTime(j, ms)), " ", el("span.muted", until(ms))))),
    section("triggers", "Queued triggers",
      ...triggers.slice(0, JOB_ROWS).map(t => el("p", el("code", jobKey(j, t.key)), el("small", `requested ${jobTime(j, t.at_unix_ms)}`))),
      triggers.length > JOB_ROWS && el("p.muted", `and ${count(triggers.length - JOB_ROWS)} more`)),
    failure?.run && section("failure", "Last failure", run(failure.run), failure.reason && el("p", failure.reason),
      failure.output ? el("pre", failure.output) : el("small", "No output was kept. A job with --keep-output keeps its last 4 KiB.")),
    section("runs", "Recent runs, latest first", ...j.recent.map(run)),
  ];
}

function renderJob() {
  const name = $("sign-in").hidden && linkedJob();
  patch($("job-title"), name);
  patch($("job-details"), ...job.data ? jobSections(job.data) : [!job.error && el("p.muted", "Loading…")]);
  $("job-details").classList.toggle("stale", job.stale);
  notice("job-details-error", join(job.stale && `This data is stale. It was read at ${dateTime(job.updated)}`, job.error && `Cannot read the job: ${job.error.message}`));
  if (!name) $("job").close();
  else if (!$("job").open) $("job").showModal();
}

function render() {
  schedule();
  const c = cluster(), signedOut = !$("sign-in").hidden;
  document.querySelector("main").hidden = !c && !status.error?.denied; // leases may still be readable
  $("sign-out").hidden = !sessionStorage.getItem(TOKEN_KEY);
  patch($("cluster"), c && join(`cluster ${c.cluster.slice(0, 8) || "not formed"}`, `reported by ${c.node}`, c.version));
  const [freshness, tone] = signedOut ? ["Signed out"] : status.stale ? ["Stale", "warn"] : c ? ["Live", "good"] : [status.error ? "No status" : "Connecting"];
  patch($("freshness"), el(`span.dot.${tone ?? ""}`, freshness));
  notice("stale", status.stale
    ? `This data is stale. It was read at ${dateTime(status.updated)}. ${status.error ? `Cannot update it: ${status.error.message}` : "Waiting for the member"}.`
    : status.error && `Cannot read the status: ${status.error.message}`);
  document.title = join((jobs.data?.all[0]?.state.problem || jobs.data?.unscheduled.length > 0) && "Check jobs",
    freshness === "Live" ? capitalize(status.data.verdict.health.toLowerCase()) : freshness, "coordd");
  for (const id of ["health", "summary", "members", "history"]) $(id).hidden = !c;
  if (c) renderStatus(status.data);
  else for (const id of ["health", "warnings", "survival", "summary", "sites", "timeline", "domains"]) patch($(id));
  for (const id of ["health", "warnings", "survival", "summary", "sites", "timeline"]) $(id).classList.toggle("stale", status.stale);
  renderJobs();
  renderJob();
  renderLeases();
  renderQueue();
}

function showPage(newCursors) {
  cursors = newCursors;
  list.stop();
  schedule();
}

function search() {
  const scope = domainPrefix();
  query = $("search").value.trim();
  if (domainPrefix() !== scope) index.reset();
  list.reset();
  showPage([]);
  render();
}

function signOut(reason) {
  sessionStorage.removeItem(TOKEN_KEY);
  for (const poller of [status, list, index, queue, jobs, job]) poller.reset();
  $("queue").close();
  $("job-search").value = "";
  $("sign-in").hidden = false;
  patch($("sign-in-reason"), reason || "This cluster requires a token, or a client certificate in your browser. A token is kept until you close this tab.");
  render();
  $("token").focus();
}

$("sign-in").onsubmit = event => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN_KEY, $("token").value.trim());
  $("token").value = "";
  $("sign-in").hidden = true;
  render();
};
$("sign-out").onclick = () => signOut();

let typing;
$("search").oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(search, 250);
};
$("search").onkeydown = event => {
  if (event.key !== "Enter" || event.repeat) return;
  clearTimeout(typing);
  index.reset();
  search();
};
$("domains").onclick = ({ target }) => {
  if (!target.dataset.key) return;
  $("search").value = target.dataset.key;
  search();
};
$("previous").onclick = () => cursors.length && showPage(cursors.slice(0, -1));
$("next").onclick = () => {
  const last = shown.length > PAGE_ROWS && shown[PAGE_ROWS - 1].name;
  if (last && last !== cursors.at(-1)) showPage([...cursors, last]); // equal while that page loads
};
$("rows").onclick = ({ target }) => {
  if (!target.matches("button")) return;
  queue.reset();
  queue.name = target.dataset.key;
  $("queue").showModal();
  render();
};

function showJobs(page) {
  jobPage = page;
  renderJobs();
}

$("job-search").oninput = () => showJobs(0);
$("job-previous").onclick = () => showJobs(jobPage - 1);
$("job-next").onclick = () => showJobs(jobPage + 1);
$("job-refresh").onclick = () => jobs.start();
$("job").oncancel = $("job-close").onclick = () => {
  history.pushState(null, "", location.pathname + location.search);
  render();
};
window.onhashchange = () => {
  job.reset();
  render();
};
$("job-rows").onkeydown = ({ key, target }) => {
  if (key === "ArrowLeft") target.previousElementSibling?.focus();
  if (key === "ArrowRight") target.nextElementSibling?.focus();
  if (key === "Escape") target.blur();
};
patch($("legend"), ...Object.values(OUTCOMES).map(o => el("span", runIcon(o), o.name)));

document.onkeydown = event => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.matches("input")) return;
  event.preventDefault();
  $("search").focus();
};
document.onvisibilitychange = render;
setInterval(() => document.hidden || render(), POLL_MS); // data turns stale without any event
render();
