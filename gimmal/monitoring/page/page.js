// The live page. Clients choose names and payloads, so data becomes text nodes and attributes, and never markup.

const POLL_MS = 1000;
const TIMEOUT_MS = 10000;
const TREND_POINTS = 60;
const MISSING = "–";
const SECONDS = { s: 1, min: 60, h: 3600, d: 86400 };

const $ = (id) => document.getElementById(id);

// -- elements and texts -------------------------------------------------------------------------------------------

function element(tag, attributes, ...children) {
  const isSvg = ["svg", "polyline", "polygon"].includes(tag);
  const made = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children);
  return made;
}

// Replaces only the children that have changed, so that focus, selection and tooltips stay.
function update(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(child);
    else if (old.isEqualNode(child)) return;
    else if (old.cloneNode().isEqualNode(child.cloneNode())) update(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

function row(texts, figures) {
  const left = texts.map((text) => element("td", { class: "text" }, text));
  return element("tr", {}, ...left, ...figures.map((figure) => element("td", {}, figure)));
}

function scaled(value, units) {
  if (value == null) return MISSING;
  const [unit, factor] = Object.entries(units).findLast(([, factor]) => factor === 1 || value >= 2 * factor);
  return `${number(value / factor)} ${unit}`;
}

const number = (value) => (value == null ? MISSING : Math.round(value).toLocaleString("en"));
const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
const size = (bytes) => scaled(bytes, { B: 1, KiB: 2 ** 10, MiB: 2 ** 20, GiB: 2 ** 30 });
const duration = (seconds) => scaled(seconds, SECONDS);

// Prefers the unit in which a user has probably given the rate: 100/min, not 1.67/s.
function frequency(rate) {
  const forms = Object.entries(SECONDS).map(([unit, seconds]) => [unit, Number((rate * seconds).toPrecision(9))]);
  const isWhole = ([, count]) => Number.isInteger(count) && count <= 1000;
  const [unit, count] = forms.find(isWhole) ?? forms.find(([, count]) => count >= 1) ?? forms.at(-1);
  return `${count.toLocaleString("en", { maximumFractionDigits: 2 })}/${unit}`;
}

// -- requests -----------------------------------------------------------------------------------------------------

async function request(path, body) {
  const url = new URL(path, location.origin + location.pathname); // fetch refuses a base with a password
  const post = body && { method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(url, { ...post, signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  if (!response) throw new Error(`no reply from ${location.host}`);
  if (!response.ok) throw new Error((await response.text()).trim());
  return response.json();
}

async function poll(name, show, showError) {
  if (!document.hidden) {
    try {
      show(await request(`api/${name}`));
      $(name).classList.remove("stale");
    } catch (error) {
      showError(error.message);
      $(name).classList.add("stale");
    }
  }
  setTimeout(poll, POLL_MS, name, show, showError);
}

// -- nodes and partitions -----------------------------------------------------------------------------------------

let cluster = { nodes: [] };

function showCluster(next) {
  showHealth(...healthOf(next));
  if (next.at_s === cluster.at_s) return;
  const previous = cluster;
  cluster = next;
  document.title = `${cluster.name} · gimmal`;
  $("source").textContent = `live from node ${cluster.name}`;
  update($("nodes"), cluster.nodes.map((node) => nodeRow(node, previous)));
  update($("partitions"), cluster.nodes.flatMap(({ name }) => [element("b", {}, name), replicasOn(name)]));
}

function showHealth(level, text) {
  $("health").className = `banner ${level}`;
  update($("health"), [new Text(text)]);
}

function healthOf({ name, why, outage, nodes, partitions }) {
  if (outage) return ["bad", `Unavailable on ${name}: ${outage}`];
  if (why) return ["bad", `Not serving: ${why}`];
  const problems = nodes.filter((node) => node.state !== "serving").map((node) => `${node.name} is ${node.state}`);
  const tests = {
    "are lost": (one) => one.is_lost,
    "have no leader": (one) => !one.leader && !one.is_lost,
    "are missing a replica": (one) => one.leader && one.in_sync.length < one.replicas.length,
  };
  for (const [text, test] of Object.entries(tests)) {
    const count = partitions.filter(test).length;
    if (count) problems.push(`${count} of ${partitions.length} partitions ${text}`);
  }
  if (partitions.some((one) => !one.leader)) return ["bad", `Unavailable: ${problems.join(", ")}`];
  const details = nodes.map((node) => node.slow).filter(Boolean);
  if (problems.length) return ["warn", [`Degraded: ${problems.join(", ")}`, ...details].join("; ")];
  const sizes = `${counted(nodes.length, "node")}, ${counted(partitions.length, "partition")}`;
  return ["good", `Healthy: ${sizes}, all replicas in sync`];
}

function nodeRow(node, previous) {
  const operations = (one) => (one?.operations ?? NaN) - (one?.queue_listings ?? 0);
  const before = previous.nodes.find(({ name }) => name === node.name);
  const rate = (operations(node) - operations(before)) / (cluster.at_s - previous.at_s);
  const held = cluster.partitions.filter((one) => roleIn(one, node.name) !== "absent");
  const state = element("span", { class: `badge ${node.state === "serving" ? "good" : "bad"}` }, node.state);
  return row(
    [node.name, state, node.zone ? `${node.address} (${node.zone})` : node.address],
    [
      number(held.filter((one) => one.leader === node.name).length),
      `${held.filter((one) => one.in_sync.includes(node.name)).length} / ${held.length}`,
      number(node.entries),
      size(node.memory_bytes) + (node.max_memory_bytes ? ` / ${size(node.max_memory_bytes)}` : ""),
      ...[node.cache_bytes, node.kept_key_bytes, node.queue_bytes].map((bytes) => size(bytes)),
      rate >= 0 ? number(rate) : MISSING,
      node.latency_us ? `${(node.latency_us / 1000).toFixed(1)} ms` : MISSING,
      number(node.connections),
      duration(node.uptime_s),
      node.meta_role || MISSING,
    ],
  );
}

function roleIn({ leader, replicas, adding, in_sync }, name) {
  if (!replicas.includes(name) && !adding.includes(name)) return "absent";
  if (!leader) return "offline";
  if (leader === name) return "leader";
  if (in_sync.includes(name)) return "in-sync";
  return adding.includes(name) ? "adding" : "behind";
}

function replicasOn(name) {
  const cells = cluster.partitions.map((one, index) => {
    const title = `Partition ${index}\nleader: ${one.leader ?? "none"}\nin sync: ${one.in_sync.join(", ") || "none"}`;
    return element("i", { class: roleIn(one, name), title });
  });
  return element("div", { class: cells.length <= 256 ? "replicas spaced" : "replicas" }, ...cells);
}

// -- queues -------------------------------------------------------------------------------------------------------

let groups = new Map();

function showQueues(reply) {
  reply.groups.sort((a, b) => a.queue.text.localeCompare(b.queue.text) || a.group.text.localeCompare(b.group.text));
  groups = new Map(reply.groups.map((group) => {
    const id = `${group.queue.hex}/${group.group.hex}`;
    const trend = [...(groups.get(id)?.trend ?? [group.pending]), group.pending].slice(-TREND_POINTS);
    return [id, { ...group, id, trend }];
  }));
  const all = reply.count ? counted(reply.count, "consumer group") : "None yet";
  $("queues-note").textContent = reply.is_cut ? `The fullest ${groups.size} of ${all}` : all;
  showGroups();
}

function showGroups() {
  const wanted = $("filter").value.toLowerCase();
  const shown = [...groups.values()].filter(({ queue }) => queue.text.toLowerCase().includes(wanted));
  update($("queues"), shown.map(groupRow));
}

function groupRow(group) {
  const count = (name) => {
    const attributes = { class: "count", name, value: group.id, title: "Show these messages" };
    return group[name] ? element("button", attributes, number(group[name])) : number(group[name]);
  };
  const letters = { class: "bad", name: "dead_letter", value: group.id };
  return row(
    [group.queue.text, group.group.text || MISSING, rules(group)],
    [
      group.group.text ? sparkline(group.trend) : "",
      count("pending"),
      group.pending ? duration(group.oldest_age) : MISSING,
      count("in_progress"),
      count("delayed"),
      number(group.completed),
      group.retention ? number(group.retained) : MISSING,
      group.dead_letter ? element("button", letters, `Show ${number(group.dead_letter)}`) : number(group.dead_letter),
    ],
  );
}

function rules({ paused, rate, max_in_flight, schedules, next_firing_in, retention, retention_length }) {
  const badge = (text, title, level = "") => element("span", { class: `badge ${level}`, title }, text);
  const firing = next_firing_in == null ? "scheduled" : `fires in ${duration(next_firing_in)}`;
  const length = retention_length ? `, at most ${number(retention_length)}` : "";
  const badges = [
    paused && badge("paused", "No message is delivered", "warn"),
    rate && badge(frequency(rate), "rate"),
    max_in_flight && badge(`${number(max_in_flight)} at a time`, "max_in_flight"),
    schedules && badge(firing, counted(schedules, "schedule")),
    retention && badge(`retains ${retention < 2 ? `${retention} s` : duration(retention)}${length}`, "retention"),
  ];
  return element("div", { class: "rules" }, ...badges.filter(Boolean));
}

function sparkline(values) {
  const most = Math.max(10, ...values);
  const points = values.map((value, index) => [(120 * index) / (values.length - 1), 24 - (24 * value) / most]).join(" ");
  return element("svg", {}, element("polygon", { points: `0,24 ${points} 120,24` }), element("polyline", { points }));
}

// -- messages -----------------------------------------------------------------------------------------------------

const date = (seconds) => new Date(seconds * 1000).toLocaleString();

// The lists that the dialog shows, by the name of their count. `text` and `time` are columns: heading and content.
const CREATED = ["Created", (message) => date(message.created_at)];
const PEEKED = { path: "api/messages", hint: 'The command "gimmal queue peek" lists more.' };
const LISTS = {
  pending: { ...PEEKED, title: "Pending messages", time: CREATED },
  delayed: { ...PEEKED, title: "Delayed messages", time: ["Due", (message) => date(message.due_at)] },
  in_progress: { ...PEEKED, title: "Messages in progress", text: ["Consumer", (one) => one.consumer], time: CREATED },
  dead_letter: {
    path: "api/dead-letters",
    hint: 'The command "gimmal queue redrive" requeues dead letters.',
    title: "Dead letters",
    text: ["Error", (letter) => letter.error],
    time: ["Failed", (letter) => date(letter.failed_at)],
  },
};

let opened;

async function openMessages(group, name) {
  const { path, hint, title, text = ["", () => ""], time } = LISTS[name];
  const body = { queue: group.queue.hex, group: group.group.hex, status: name === "dead_letter" ? null : name };
  opened = body;
  $("messages-title").textContent = `${title} of ${group.queue.text}, group ${group.group.text}`;
  $("messages-text").textContent = text[0];
  $("messages-time").textContent = time[0];
  $("messages-note").textContent = "Waiting for the cluster…";
  update($("messages"), []);
  if (!$("dialog").open) $("dialog").showModal();
  try {
    const messages = await request(path, body);
    if (body !== opened) return;
    const rowOf = (one) => row([one.id, element("code", {}, one.payload), text[1](one)], [number(one.attempts), time[1](one)]);
    update($("messages"), messages.map(rowOf));
    const shown = messages.length < group[name] ? `Showing ${messages.length} of ${number(group[name])}. ` : "";
    $("messages-note").textContent = shown + hint;
  } catch (error) {
    if (body === opened) $("messages-note").textContent = error.message;
  }
}

$("filter").oninput = showGroups;
$("queues").onclick = ({ target }) => {
  if (target.matches("button")) openMessages(groups.get(target.value), target.name);
};
$("close").onclick = () => $("dialog").close();

poll("cluster", showCluster, (text) => showHealth("bad", `Out of date: ${text}`));
poll("queues", showQueues, (text) => ($("queues-note").textContent = `Out of date: ${text}`));
