// The header and the servers.

import { MINUTE, SECOND } from "./constants.js";
import { $, button, facts, html, patch, withCode } from "./elements.js";
import { latency, number, sentence, size, span } from "./formats.js";
import { answers, problems } from "./requests.js";

/** The colour and text of the health badge. */
function verdict() {
  const { health } = answers;
  if (problems.health?.reason === "UNREACHABLE") return ["failure", "No connection."];
  if (problems.health || isLockedOut()) return ["neutral", "No access."];
  if (!health) return ["neutral", "Connecting…"];
  const spare = health.spare_voters;
  const detail = !health.cluster_id
    ? ""
    : !health.leader_id
      ? "No leader can commit."
      : health.verdict === "down"
        ? ""
        : spare === 0
          ? "The cluster cannot lose a node."
          : `The cluster survives the loss of ${spare === 1 ? "one node" : `${spare} nodes`}.`;
  const tone = { healthy: "ok", degraded: "warning", down: "failure" }[health.verdict];
  return [tone, `${sentence(health.verdict)} ${detail}`];
}

const toneOf = (findings) => (findings.some(({ severity }) => severity !== "warning") ? "failure" : findings.length ? "warning" : "");

/** All servers refuse a viewer without permissions. That does not mean they are unhealthy. */
const isLockedOut = () =>
  ["NOT_AUTHENTICATED", "NOT_ALLOWED"].includes(problems.list?.reason) && !answers.health?.servers.some((server) => !server.error);
export const acceptsToken = () => (answers.health ?? problems.health)?.accepts_token;
const maySignIn = () => acceptsToken() && isSecureContext;

function serverCard(server, allFindings) {
  const findings = allFindings.filter((finding) => finding.server === server.name);
  const about = (check) => toneOf(findings.filter((finding) => finding.reason === check));
  const figure = (title, value, format, tone = "") => value && html("div", html("dt", title), html(`dd.${tone}`, format(value)));
  /** A metric that is shown if `isUsual` is true, or if a finding refers to it. */
  const checked = (check, isUsual, ...content) => (isUsual || about(check)) && figure(...content, about(check));
  const { name, address, role, version, unready, error } = server;
  const [isLeader, isStore] = [role === "leader", server.kind === "store"];
  const readiness = (title, good, bad) => figure(title, unready ? bad : good, String, unready ? "warning" : "");
  const tone = !server.up ? "failure" : error ? "warning" : toneOf(findings) || (unready ? "warning" : "ok");
  return html(
    `div.card.${problems.health ? "outdated" : ""}`,
    html(
      "h2.line",
      html(`i.dot.${tone}`),
      html("span.clip", name === address ? server.kind : name),
      (error || !isStore) && html(`span.tag.${isLeader ? "leader" : error ? "failure" : ""}`, error ? "no answer" : role),
      html("code.right.dim.clip", { title: version && `version ${version}` }, address),
    ),
    error
      ? html("p.dim.clip", { title: error }, sentence(error))
      : html(
          "dl",
          isStore
            ? readiness("Writes", "accepted", "refused")
            : isLeader
              ? figure("Term", server.term, String)
              : readiness("Log", "in sync", "not ready"),
          checked("SLOW_DISK", true, "Fsync p99", server.sync_p99_us, latency),
          checked("SLOW_LINK", !isLeader, "Round trip", server.round_trip_us, latency),
          checked("DISK_LOW", isLeader || isStore, "Disk free", server.disk_free_bytes, size),
          checked("PAUSES", false, "Pause p99", server.pause_p99_us, latency),
          checked("CLOCK_RATE", false, "Clock", server.clock_rate_ppm, ({ value }) => `${value > 0 ? "+" : ""}${number(Math.round(value))} ppm`),
          checked("CERTIFICATE", false, "Certificate", server.certificate_left_ms, (ms) => (ms > 0 ? `expires in ${span(ms)}` : "has expired")),
          !["PAUSES", "CLOCK_RATE", "CERTIFICATE"].some(about) &&
            figure("Up", server.uptime_ms, (ms) => span(ms - (ms % (ms < MINUTE ? SECOND : MINUTE)))),
        ),
  );
}

/** Findings with the same remedy share a row, because one cause often affects all nodes. */
function findingRows(findings) {
  const keyOf = ({ severity, reason, remedy }) => [severity, reason, remedy].join();
  return [...new Set(findings.map(keyOf))].map((key) => {
    const group = findings.filter((finding) => keyOf(finding) === key);
    const [{ severity, reason, remedy }] = group;
    const servers = [...new Set(group.map(({ server }) => server || "cluster"))];
    return html(
      `div.finding.${toneOf(group)}`,
      html("div", html("b", `${severity}: ${reason}`), html("p.dim", servers.join(", "))),
      html(
        "div",
        group.map(({ problem }) => html("p", problem)),
      ),
      facts({ Remedy: withCode(remedy) }),
    );
  });
}

export function renderHealth() {
  const { health } = answers;
  const [tone, summary] = verdict();
  const { servers = [], findings = [] } = (!isLockedOut() && health) || {};
  patch($("#cluster"), health?.cluster_id);
  patch($("#verdict"), html(`div.line.${tone}`, html("i.dot"), summary));
  patch(
    $("#viewer"),
    health?.principal &&
      health.principal !== "anonymous" && [
        html("span.zone", "Signed in as"),
        html("code.clip", { title: health.principal }, health.principal),
        html("span.zone", "·"),
      ],
    html("span.zone", "times in UTC"),
    maySignIn() && (sessionStorage.getItem("bearer") ? button("", "signOut", {}, "Sign out") : button("", "signIn", {}, "Sign in")),
  );
  patch(
    $("#servers"),
    servers.map((server) => serverCard(server, findings)),
  );
  patch($("#findings"), findingRows(findings));
}
