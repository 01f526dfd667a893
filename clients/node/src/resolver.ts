// A DNS lookup without libuv's thread pool. Node's own resolver of that kind ignores /etc/hosts and the search domains.

import { Resolver } from "node:dns/promises";
import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { onAbort } from "./abort.js";

/** Returns the words of each line. A missing file has no lines, as for the system's resolver. */
function readTable(path: string): string[][] {
  try {
    const lines = readFileSync(path, "latin1").toLowerCase().split("\n");
    return lines.map((line) => line.replace(/[#;].*/, "").match(/\S+/g) ?? []);
  } catch {
    return [];
  }
}

/** Returns the names to try, in the order of resolv.conf(5). */
function candidates(host: string): string[] {
  if (host.endsWith(".")) return [host];
  const table = readTable("/etc/resolv.conf");
  const [, ...domains] = table.findLast(([key]) => key === "search" || key === "domain") ?? [];
  const dotsMin = Number(table.join().match(/ndots:(\d+)/)?.[1] ?? 1);
  const searched = domains.map((domain) => `${host}.${domain}`);
  return host.split(".").length > dotsMin ? [host, ...searched] : [...searched, host];
}

/** Returns no address after an error, because the system's resolver is still at work, and will report the cause. */
export async function lookUpDirectly(host: string, signal: AbortSignal): Promise<string[]> {
  const listed = readTable("/etc/hosts").filter(([ip, ...names]) => isIP(ip) && names.includes(host.toLowerCase()));
  if (listed.length > 0) return listed.map(([ip]) => ip);
  const resolver = new Resolver({ timeout: 1000, tries: 1 });
  const stopListening = onAbort(signal, () => resolver.cancel());
  try {
    for (const name of candidates(host)) {
      const results = await Promise.allSettled([resolver.resolve4(name), resolver.resolve6(name)]);
      const ips = results.flatMap((it) => (it.status === "fulfilled" ? it.value : []));
      const isUnknown = results.every((it) => it.status === "rejected" && /NOTFOUND|NODATA/.test(it.reason.code));
      if (!isUnknown) return ips;
    }
    return [];
  } finally {
    stopListening();
  }
}
