import { hostname } from "node:os";
import { inspect } from "node:util";
import { badField, check, checkDuration, checkKeys, checkText, HOUR } from "./checks.js";
import { type Environment, trim, variable } from "./text.js";

/** Gets one line for each record. `console`, pino and winston fit. */
export interface Logger {
  warn(line: string): void;
  error(line: string): void;
}

/**
 * The settings of a `Client` or a `Store`. Most defaults come from the variables that the CLI reads. An empty path is
 * refused, also in a variable.
 */
export interface ClientConfig {
  /**
   * The addresses of 1 to 64 nodes, as "host:port". List all nodes or a TCP load balancer, because the client does not
   * discover others. An entry may have several addresses, separated by commas. Default: `LEASEHOLD_ENDPOINTS`.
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

/** The settings that name a file, with their variables. */
export const FILES = {
  caFile: "LEASEHOLD_CA",
  certFile: "LEASEHOLD_CERT",
  keyFile: "LEASEHOLD_KEY",
  bearerFile: "LEASEHOLD_BEARER_FILE",
} as const;
const KEYS = ["endpoints", "stores", "clusterId", "holder", "timeout", ...Object.keys(FILES), "logger", "env"];

export function withDefaults(config: ClientConfig): Settings {
  checkKeys("the config", config, KEYS);
  const env = config.env ?? process.env;
  const {
    endpoints = [variable(env, "LEASEHOLD_ENDPOINTS")],
    stores = [variable(env, "LEASEHOLD_STORE")],
    clusterId = variable(env, "LEASEHOLD_CLUSTER_ID"),
    holder = defaultHolder(),
    timeout = 10_000,
    logger = console,
  } = config;
  checkText("holder", holder, 0, 256);
  checkDuration("timeout", timeout, 1, HOUR);
  const isId = typeof clusterId === "string" && /^[!-~]{0,256}$/.test(trim(clusterId));
  check(isId, "clusterId", clusterId, "the id that `leasehold status` shows, here or in LEASEHOLD_CLUSTER_ID");
  check(!!logger?.warn && !!logger.error, "logger", logger, "an object with the methods warn and error");
  return {
    endpoints,
    stores,
    clusterId: trim(clusterId),
    holder,
    timeout,
    caFile: pathOf("caFile", config, env),
    certFile: pathOf("certFile", config, env),
    keyFile: pathOf("keyFile", config, env),
    bearerFile: pathOf("bearerFile", config, env),
    logger: guarded(logger),
  };
}

function defaultHolder(): string {
  const host = hostname().replace(/[^!-~]/g, "");
  return `${host.slice(0, 60)}/${process.pid}/node`;
}

/** Returns "" if the setting is not given. An empty value is refused, because it must not turn TLS or a credential off. */
function pathOf(key: keyof typeof FILES, config: ClientConfig, env: Environment): string {
  const isGiven = config[key] !== undefined;
  if (!isGiven && env[FILES[key]] === undefined) return "";
  const path = isGiven ? config[key] : variable(env, FILES[key]);
  if (typeof path !== "string") throw badField(key, `of type ${typeof path}`, "the path of a file");
  if (!trim(path))
    throw badField(isGiven ? key : FILES[key], "empty", "the path of a file; set it, or remove the setting");
  return trim(path);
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
