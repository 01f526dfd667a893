// Reads text as people type or save it, and shows names in messages.

import { badField } from "./checks.js";

export type Environment = Readonly<Record<string, string | undefined>>;

/** Removes the white space and the byte order marks that editors leave around a value. It is never used for a name. */
export const trim = (text: string): string => text.replace(/^[\s\x85]+|[\s\x85]+$/g, "");

/** Returns the trimmed parts that are not empty. */
export const splitTrimmed = (text: string, separator: string): string[] =>
  text.split(separator).map(trim).filter(Boolean);

/** Returns the exact value of a variable. Node decodes each invalid byte to U+FFFD, which would merge two names. */
export function exactVariable(env: Environment, name: string): string {
  const value = env[name] ?? "";
  if (value.includes("\uFFFD")) throw badField(name, "not UTF-8", "UTF-8 without the replacement character U+FFFD");
  return value;
}

/** Returns the trimmed value of a variable, or "" if it is not set. */
export const variable = (env: Environment, name: string): string => trim(exactVariable(env, name));

/** Returns a name for a message or a log line. It gets quotes if it could imitate other words or fields. */
export const quoteName = (name: string): string => (/[\s="\\]/.test(name) ? JSON.stringify(name) : name);
