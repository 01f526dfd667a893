import { randomBytes } from "node:crypto";
import { existsSync, readFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { dirname } from "node:path";
import { createSecureContext, type SecureContext, type SecureContextOptions } from "node:tls";
import { promisify } from "node:util";
import { inBackground } from "./background.js";
import { monotonic } from "./clock.js";
import { FILES, type Settings } from "./config.js";
import { backgroundDeadline } from "./deadline.js";
import { LeaseholdError } from "./errors.js";
import { readCertificates, readPrivateKey } from "./pem.js";
import { trim } from "./text.js";

const VARIABLES = Object.values(FILES);
/** A usual extension, or short lower-case words. A token in base64 can begin with a slash too. */
const PATH = /^([^=:\n]*\.(pem|key|crt|toml|txt)|~?([/._-]+[a-z0-9]{1,15})+)$/;
/** The keys that the servers support, by their names in OpenSSL. */
const KEY_KINDS = ["rsa", "prime256v1", "secp384r1", "ed25519"];
/** After this time, a job may be queued in libuv's thread pool, behind those of the application. */
const POOL_PATIENCE = 200;

/** The TLS settings and the bearer token of a client. Their files can change at any time. */
export class Credentials {
  /** The same object until the files change; `undefined` without TLS. */
  tls?: SecureContext;
  bearer = "";

  readonly #settings: Settings;
  /** In the order of VARIABLES. */
  readonly #paths: string[];
  #tlsContents = "";
  #loadedAt = monotonic();
  #reloading?: Promise<void>;
  #hasWarned = false;

  constructor(settings: Settings) {
    const { caFile, certFile, keyFile, bearerFile } = settings;
    this.#settings = settings;
    this.#paths = [caFile, certFile, keyFile, bearerFile];
    if (!certFile !== !keyFile) throw invalid("LEASEHOLD_CERT and LEASEHOLD_KEY must be set together");
    if (!caFile && (certFile || bearerFile))
      throw invalid(`${VARIABLES[certFile ? 1 : 3]} needs TLS; set LEASEHOLD_CA`);
    const contents = this.#paths.map((path, at) => {
      try {
        return path && readFileSync(path, "utf8");
      } catch (error) {
        throw unreadable(VARIABLES[at], path, error as Error);
      }
    });
    this.#loadTls(contents);
    this.#loadBearer(contents[3]);
  }

  /** Reloads at most once a second, and in the background, because the disk may be slow. */
  reloadSoon(): void {
    if (this.tls && monotonic() - this.#loadedAt > 1000) void this.reload();
  }

  /** Reads the files again. After an error, the old credential stays in use. */
  reload(): Promise<void> {
    this.#reloading ??= inBackground(async () => {
      const [ca, cert, key, bearer] = await readFiles(this.#paths);
      const results = await Promise.allSettled([
        Promise.all([ca, cert, key]).then((contents) => this.#loadTls(contents)),
        bearer.then((content) => this.#loadBearer(content)),
      ]);
      const failed = results.find((result) => result.status === "rejected");
      if (failed && !this.#hasWarned)
        this.#settings.logger.warn(`keeping the old credentials: ${failed.reason.message}`);
      this.#hasWarned = !!failed;
      this.#loadedAt = monotonic();
      this.#reloading = undefined;
    });
    return this.#reloading;
  }

  #loadTls([ca, cert, key]: string[]): void {
    if (!this.#settings.caFile || (this.tls && this.#tlsContents === ca + cert + key)) return;
    const roots = readCertificates(this.#describe(0), ca).map(String);
    const identity = this.#settings.certFile ? this.#readIdentity(cert, key) : {};
    // Without the flag, OpenSSL trusts only self-signed CAs. Vault's `issuing_ca` is usually an intermediate.
    const options = { ca: roots, allowPartialTrustChain: true, ...identity };
    try {
      this.tls = createSecureContext(options);
    } catch (error) {
      throw invalid(`OpenSSL refuses ${this.#describe(1)} with its key: ${(error as Error).message}`);
    }
    this.#tlsContents = ca + cert + key;
  }

  #readIdentity(cert: string, key: string): SecureContextOptions {
    const [chain, privateKey] = [readCertificates(this.#describe(1), cert), readPrivateKey(this.#describe(2), key)];
    // `createSecureContext` accepts a key of another algorithm, and the client would then be anonymous.
    if (!chain[0].checkPrivateKey(privateKey)) {
      throw invalid(`${this.#describe(2)} must match the first certificate in ${this.#describe(1)}`);
    }
    // OpenSSL withholds a certificate whose key the server does not support, with the same result.
    const kind = privateKey.asymmetricKeyDetails?.namedCurve ?? privateKey.asymmetricKeyType;
    if (!KEY_KINDS.includes(`${kind}`)) {
      throw invalid(`${this.#describe(2)} has a key of the kind ${kind}; allowed: RSA, P-256, P-384 and Ed25519`);
    }
    return { cert: chain.join(""), key: privateKey.export({ type: "pkcs8", format: "pem" }) };
  }

  #loadBearer(content: string): void {
    const token = trim(content);
    if (this.#settings.bearerFile && !token)
      throw invalid(`${this.#describe(3)} is empty; write the bearer token into it`);
    if (/[^ -~]/.test(token)) {
      throw invalid(`${this.#describe(3)} has no bearer token; allowed: one line of printable ASCII, saved as UTF-8`);
    }
    this.bearer = token;
  }

  /** Shows the path, so it is only for a file that has been read. */
  #describe(at: number): string {
    return `${this.#paths[at]} (${VARIABLES[at]})`;
  }
}

/** Reads in the thread pool, because a slow disk must not block the event loop. But it does not wait for a busy pool. */
async function readFiles(paths: string[]): Promise<Promise<string>[]> {
  const isQuick = (job: Promise<unknown>) => backgroundDeadline(POOL_PATIENCE).wait(job.then(() => true));
  const contents: Promise<string>[] = [];
  // One file at a time, so that a hung disk takes only one thread.
  for (const path of paths) contents.push(Promise.allSettled(contents).then(() => path && readFile(path, "utf8")));
  if ((await isQuick(Promise.allSettled(contents))) || (await isQuick(promisify(randomBytes)(1)))) return contents;
  return paths.map(async (path) => path && readFileSync(path, "utf8"));
}

const invalid = (message: string) => new LeaseholdError("BAD_FIELD", message);

/** The error shows the path only if it cannot be a secret, which is often given by mistake. */
function unreadable(variable: string, path: string, error: Error): LeaseholdError {
  const parent = dirname(path);
  return existsSync(path) || (parent !== dirname(parent) && existsSync(parent)) || PATH.test(path)
    ? invalid(`cannot read ${variable}: ${error.message}`)
    : invalid(`${variable} must be the path of a file, not its contents; it is not shown, because it may be a secret`);
}
