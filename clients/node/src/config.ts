import { hostname } from "node:os";
import { inspect } from "node:util";
import { badField, check, checkDuration, checkKeys, checkText, HOUR } from "./checks.js";

/** Gets one line for each record. `console`, pino and winston fit. */
export interface Logger {
  warn(line: string): void;
  error(line: string): void;
}

/** The settings of a `Client` or a `Store`. Most defaults come from the variables that the CLI reads. */
export interface ClientConfig {
  /**
   * The addresses of 1 to 64 nodes, as "host:port". List all nodes or a TCP load balancer, because the client does not
   * discover others. Default: `LEASEHOLD_ENDPOINTS`, separated by commas.
   */
  endpoints?: readonly string[] | undefined;
  /** The addresses of the stores, which must share one database. Default: `LEASEHOLD_STORE`. */
  stores?: readonly string[] | undefined;
  /**
   * The id of the only cluster that the client may use, as `leasehold status` shows it. With it, the client does not
   * follow a restored cluster. Default: `LEASEHOLD_CLUSTER_ID`, or else the id that all endpoints report.
   */
  clusterId?: string | undefined;
  /** This client's name for humans: at most 256 bytes. Default: "host/pid/node". */
  holder?: string | undefined;
  /** Limits a request with all its retries, but not the time in a queue: 1 ms to 1 h. Default: 10,000. */
  timeout?: number | undefined;
  /** The path of a PEM file with the servers' CA, which enables TLS. Default: `LEASEHOLD_CA`. */
  caFile?: string | undefined;
  /** The path of the client certificate. The client reloads all files after a change. Default: `LEASEHOLD_CERT`. */
  certFile?: string | undefined;
  /** The path of the client certificate's key. Default: `LEASEHOLD_KEY`. */
  keyFile?: string | undefined;
  /** The path of a file with a bearer token, which needs TLS. Default: `LEASEHOLD_BEARER_FILE`. */
  bearerFile?: string | undefined;
  /** Gets each stop notice and each loss once, and the failures that no call can report. Default: `console`. */
  logger?: Logger | undefined;
  /** The variables for the defaults. Pass `{}` to ignore the environment. Default: `process.env`. */
  env?: Readonly<Record<string, string | undefined>> | undefined;
}

export type Settings = { [Key in Exclude<keyof ClientConfig, "env">]: NonNullable<ClientConfig[Key]> };

export function withDefaults(config: ClientConfig): Settings {
  const env = config?.env ?? process.env;
  const list = (text = "") => (text.trim() ? text.split(",") : []);
  const defaults: Settings = {
    endpoints: list(env.LEASEHOLD_ENDPOINTS),
    stores: list(env.LEASEHOLD_STORE),
    clusterId: env.LEASEHOLD_CLUSTER_ID?.trim() ?? "",
    holder: `${hostname()
      .replace(/[^!-~]/g, "")
      .slice(0, 60)}/${process.pid}/node`,
    timeout: 10_000,
    caFile: env.LEASEHOLD_CA ?? "",
    certFile: env.LEASEHOLD_CERT ?? "",
    keyFile: env.LEASEHOLD_KEY ?? "",
    bearerFile: env.LEASEHOLD_BEARER_FILE ?? "",
    logger: console,
  };
  checkKeys("the config", config, [...Object.keys(defaults), "env"]);
  const given = Object.entries(config).filter(([, value]) => value !== undefined);
  const settings: Settings = { ...defaults, ...Object.fromEntries(given) };
  const { clusterId, logger } = settings;
  checkText("holder", settings.holder, 0, 256);
  checkDuration("timeout", settings.timeout, 1, HOUR);
  check(typeof clusterId === "string" && /^[!-~]{0,256}$/.test(clusterId), "clusterId", clusterId, "a cluster's id");
  check(!!logger?.warn && !!logger.error, "logger", logger, "an object with the methods warn and error");
  for (const key of ["caFile", "certFile", "keyFile", "bearerFile"] as const) {
    if (typeof settings[key] !== "string") throw badField(key, `of type ${typeof settings[key]}`, "the path of a file");
  }
  return { ...settings, logger: guarded(logger) };
}

const describe = (error: unknown) => (error instanceof Error ? error.message : inspect(error));

/** A logger that throws or rejects must not stop the renewals. */
function guarded(logger: Logger): Logger {
  const method = (level: keyof Logger) => async (line: string) => {
    try {
      await logger[level](line);
    } catch (error) {
      process.emitWarning(`leasehold: the logger has failed with ${describe(error)}, for the line: ${line}`);
    }
  };
  return { warn: method("warn"), error: method("error") };
}
