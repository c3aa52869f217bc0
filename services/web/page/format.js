// Numbers and times, for people.

/** @type {(value: number) => string} */
const short = (value) => (value < 10 ? value.toFixed(1).replace(".0", "") : value.toFixed(0));

/** @type {(bytes: number | null) => string} */
export function size(bytes) {
  if (bytes === null) return "unknown";
  const power = Math.max(0, Math.min(6, Math.floor(Math.log2(bytes || 1) / 10)));
  return `${short(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

/** @type {(value: number) => string} */
export const number = (value) => Math.round(value).toLocaleString("en");

/** @type {(count: number, noun: string) => string} */
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** @type {(micros: number) => string} */
export function latency(micros) {
  if (micros < 1000) return `${micros.toFixed(0)} µs`;
  return micros < 1e6 ? `${short(micros / 1e3)} ms` : `${short(micros / 1e6)} s`;
}

/** @type {(seconds: number) => string} */
export function duration(seconds) {
  if (seconds >= 172800 || (seconds > 0 && seconds % 86400 === 0)) return counted(Math.floor(seconds / 86400), "day");
  if (seconds >= 7200 || seconds === 3600) return `${Math.floor(seconds / 3600)} h`;
  return seconds >= 120 || seconds === 60 ? `${Math.floor(seconds / 60)} min` : `${Math.max(0, Math.floor(seconds))} s`;
}

/** @type {(then: number, now: number) => string} */
export const ago = (then, now) => `${duration((now - then) / 1000)} ago`;

/** @type {(time: number) => string} */
export const moment = (time) => new Date(time).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });
