// Reads a whole PEM file, or refuses it. Each block goes to the parser separately, because `node:tls` skips the blocks
// that it cannot read.

import { createPrivateKey, type KeyObject, X509Certificate } from "node:crypto";
import { LeaseholdError } from "./errors.js";
import { splitTrimmed } from "./text.js";

const BLOCK = /-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----/gs;
const KEY_LABELS = ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"];
const DAMAGED = "has a PEM block that is truncated or damaged; copy the file again, with its line breaks";

const refusal = (file: string, problem: string) => new LeaseholdError("BAD_FIELD", `${file} ${problem}`);

/** Returns at least one certificate. `file` describes the file for errors. */
export function readCertificates(file: string, content: string): X509Certificate[] {
  const { certificates } = parse(file, content);
  if (certificates.length === 0)
    throw refusal(file, "has no certificate; allowed: a PEM file with a CERTIFICATE block");
  return certificates;
}

/** Returns the only key. `file` describes the file for errors. */
export function readPrivateKey(file: string, content: string): KeyObject {
  const { keys } = parse(file, content);
  if (keys.length !== 1) throw refusal(file, `has ${keys.length} keys; allowed: a PEM file with one private key`);
  return keys[0];
}

function parse(file: string, content: string): { certificates: X509Certificate[]; keys: KeyObject[] } {
  if (content.includes("\0"))
    throw refusal(file, "has a NUL byte, as in UTF-16, DER or PKCS#12; save it as PEM in UTF-8");
  const blocks = [...content.matchAll(BLOCK)];
  const count = (marker: string) => content.split(marker).length - 1;
  if (blocks.length !== count("-----BEGIN ") || blocks.length !== count("-----END ")) throw refusal(file, DAMAGED);
  // A word processor replaces the dashes of both lines.
  if (count("END CERTIFICATE") !== count("-----END CERTIFICATE")) throw refusal(file, DAMAGED);

  const certificates: X509Certificate[] = [];
  const keys: KeyObject[] = [];
  for (const [text, label] of blocks) {
    if (label === "ENCRYPTED PRIVATE KEY" || text.includes("Proc-Type: 4,ENCRYPTED")) {
      throw refusal(file, "has an encrypted key; decrypt it with `openssl pkey -in OLD -out NEW`");
    }
    if (!["CERTIFICATE", "EC PARAMETERS", ...KEY_LABELS].includes(label)) {
      const allowed = "CERTIFICATE, and a private key in PKCS#8, PKCS#1 or SEC1; convert or remove that block";
      throw refusal(file, `has a PEM block with the label ${label}; allowed: ${allowed}`);
    }
    const lines = splitTrimmed(text.replace(/\r/g, "\n"), "\n");
    try {
      if (label === "CERTIFICATE") certificates.push(parseCertificate(lines));
      if (KEY_LABELS.includes(label)) keys.push(createPrivateKey(lines.join("\n")));
    } catch (error) {
      throw refusal(file, `${DAMAGED} (${(error as Error).message})`);
    }
  }
  return { certificates, keys };
}

function parseCertificate(lines: string[]): X509Certificate {
  const certificate = new X509Certificate(lines.join("\n"));
  // OpenSSL ignores the rest of a block, such as a second certificate that has lost its BEGIN line.
  const base64 = lines.slice(1, -1).join("").replace(/\s/g, "");
  if (base64.length !== certificate.raw.toString("base64").length) throw new Error("data follows the certificate");
  return certificate;
}
