// Calls `/api`, and keeps the last responses.
//
// Tokens stay strings, because a JavaScript number is exact only up to 2^53.

import { SECOND } from "./constants.js";

const REQUEST_TIMEOUT = 20 * SECOND;
const REFUSALS = ["NO_KEY", "NOT_AUTHENTICATED", "NOT_ALLOWED", "FORBIDDEN", "BAD_FIELD"];

/** The last responses: about the servers, about all resources, and about the selected resource. @type {Record<"health" | "list" | "detail", any>} */
export const answers = { health: null, list: null, detail: null };
/** The error of the last request of each kind, or null. @type {Record<"health" | "list" | "detail", any>} */
export const problems = { health: null, list: null, detail: null };
/** The servers' time minus the browser's time. @type {number | null} */
export let clockOffset = null;

export const now = () => answers.list?.now_ms ?? Date.now() + (clockOffset ?? 0);

/** Calls the API. Throws an error object with a reason and a message. @param {string} path @param {object} [body] */
export async function call(path, body) {
  const headers = { "Leasehold-UI": sessionStorage.getItem("key") ?? "1" };
  // Without TLS or loopback, others on the network could read the bearer token.
  const bearer = isSecureContext && sessionStorage.getItem("bearer");
  if (bearer) headers.Authorization = `Bearer ${bearer}`;
  if (body) headers["Content-Type"] = "application/json";
  let response, answer;
  try {
    response = await fetch(`/api/${path}`, {
      method: body ? "POST" : "GET",
      headers,
      body: JSON.stringify(body),
      cache: "no-store",
      // In an incident, several health checks can each wait for their timeout.
      signal: AbortSignal.timeout(REQUEST_TIMEOUT * (path === "health" ? 3 : 1)),
    });
    answer = await response.json();
  } catch {
    throw { reason: "UNREACHABLE", message: `No response from ${location.host}.` };
  }
  if (!response.ok) throw answer;
  return answer;
}

/** Drops all responses, because they were for another viewer. */
export function forgetAnswers() {
  for (const kind of Object.keys(answers)) answers[kind] = problems[kind] = null;
}

/** Stores a response or an error with its `query`, unless the viewer has changed or has asked for something else meanwhile. */
export async function load(kind, path, query = {}, isWanted = () => true) {
  const bearer = sessionStorage.getItem("bearer");
  const [answer, problem] = await call(`${path}?${new URLSearchParams(query)}`).then(
    (found) => [{ ...found, query }, null],
    (error) => [null, { ...error, query }],
  );
  if (!isWanted() || bearer !== sessionStorage.getItem("bearer")) return;
  // If no server responds, the viewer's permissions are unknown rather than gone.
  if (kind === "health" && answer && !answer.principal) answer.inspectable = answers.health?.inspectable ?? [];
  problems[kind] = problem;
  // Keep the last response during an outage, because it may explain the outage.
  if (answer || REFUSALS.includes(problem.reason)) answers[kind] = answer;
  if (answer?.now_ms) clockOffset = answer.now_ms - Date.now();
}
