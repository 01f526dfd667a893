import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdtempSync, openSync, read, readSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { promisify } from "node:util";

const ADVICE =
  "install leasehold in the PATH, or set LEASEHOLD_BINARY to its path; it must not be older than this library";

/** Returns both ends of a blocking pipe. Node's own pipes to a child process cannot be read synchronously. */
function openPipe(): { reader: number; writer: number } {
  const directory = mkdtempSync(join(tmpdir(), "leasehold-"));
  try {
    const path = join(directory, "pipe");
    execFileSync("mkfifo", [path], { env: { PATH: `${process.env.PATH ?? ""}:/usr/bin:/bin` } });
    const both = openSync(path, "r+"); // Otherwise, opening one end would wait for the other.
    const ends = { reader: openSync(path, "r"), writer: openSync(path, "w") };
    closeSync(both);
    return ends;
  } finally {
    rmSync(directory, { recursive: true });
  }
}

/** The process of `leasehold dev --control`. It exits when its input closes, even if this process is killed. */
export class DevProcess {
  readonly #commands = openPipe();
  readonly #replies = openPipe();
  readonly #exit: Promise<unknown>;
  #log = "";
  isClosed = false;

  constructor() {
    const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^LEASEHOLD_/.test(name)));
    const [input, output] = [this.#commands.reader, this.#replies.writer];
    const binary = process.env.LEASEHOLD_BINARY || "leasehold";
    // In its own session, so that the cluster still serves the test's cleanup after Ctrl-C.
    const child = spawn(binary, ["dev", "--control"], { env, detached: true, stdio: [input, output, "pipe"] });
    for (const end of [input, output]) closeSync(end);
    const record = (text: unknown) => {
      this.#log = (this.#log + text).slice(-4000);
    };
    child.stderr?.on("data", record);
    this.#exit = once(child, "close").catch(record);
  }

  /** Waits for the start, and returns the addresses of the relay, the node and the store. */
  async addresses(): Promise<string[]> {
    const first = new Uint8Array(1);
    if ((await promisify(read)(this.#replies.reader, first, 0, 1, null)).bytesRead) return this.#readReply([first[0]]);
    await this.close();
    throw new Error(`\`leasehold dev --control\` has failed: ${this.#log.trim()}; ${ADVICE}`);
  }

  /** Sends a command, and returns the values of its reply. It blocks, because `cutOff` returns no promise. */
  call(...command: string[]): string[] {
    if (this.isClosed) throw new Error("the test cluster is closed");
    writeFileSync(this.#commands.writer, `${JSON.stringify(command)}\n`);
    return this.#readReply([]);
  }

  #readReply(line: number[]): string[] {
    for (const chunk = new Uint8Array(4096); line.at(-1) !== "\n".charCodeAt(0); ) {
      const length = readSync(this.#replies.reader, chunk);
      if (!length) throw new Error(`\`leasehold dev --control\` has exited: ${this.#log}`);
      line.push(...chunk.subarray(0, length));
    }
    const [status, ...values] = JSON.parse(`${Buffer.from(line)}`);
    if (status !== "ok") throw new Error(values[0]);
    return values;
  }

  /** Ends the servers, and waits for their exit. */
  async close(): Promise<void> {
    if (!this.isClosed) for (const end of [this.#commands.writer, this.#replies.reader]) closeSync(end);
    this.isClosed = true;
    await this.#exit;
  }
}
