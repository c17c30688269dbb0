// Drives `stack` and Chromium. The caller provides a cluster with the image `busybox:test`, and these variables: STACK, CHROMIUM,
// DEV_NAME and DEV_DIRECTORY. With SCREENSHOTS, the scenarios save pictures of their screens in that directory.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import axe from "axe-core";
import { chromium, type Locator, type Page } from "playwright-core";

const TIMEOUT = 120_000;

export const variable = (name: string): string => process.env[name] ?? assert.fail(`${name} is not set`);

export const stack = async (...words: string[]): Promise<string> =>
  (await promisify(execFile)(variable("STACK"), words)).stdout.trim();

export const dev = (...words: string[]) =>
  stack("dev", ...words, "--name", variable("DEV_NAME"), "--state-dir", variable("DEV_DIRECTORY"));

export function deploy(name: string, services: Record<string, object>, rest: object = {}, ...flags: string[]) {
  const defaults = { image: "busybox:test", init: true, stop_grace_period: "1s" };
  const complete = Object.entries(services).map(([key, service]) => [key, { ...defaults, ...service }]);
  const text = JSON.stringify({ name, services: Object.fromEntries(complete), ...rest });
  writeFileSync(`${name}.yml`, text.replaceAll("$", "$$$$"));
  return stack("deploy", `${name}.yml`, ...flags);
}

export const shell = (script: string) => ["sh", "-c", script];

const children: ChildProcess[] = [];

/** Starts `stack console`, and returns its first URL. */
export async function startConsole(environment: Record<string, string> = {}): Promise<string> {
  const assets = process.env.ASSETS ? ["--assets", process.env.ASSETS] : [];
  const child = spawn(variable("STACK"), ["console", "--no-open", ...assets], {
    env: { ...process.env, ...environment },
    stdio: ["ignore", "pipe", "inherit"],
  });
  children.push(child);
  for await (const line of createInterface({ input: child.stdout })) return line;
  assert.fail("the console printed no URL");
}

export function stopConsoles(): void {
  for (const child of children.splice(0)) child.kill();
}

/** Runs a scenario. An exception in the page, a violation of the CSP, or a request to another site fails it. */
export async function inBrowser(scenario: (page: Page) => Promise<void>, hostRules = ""): Promise<void> {
  const args = ["--disable-gpu", `--host-resolver-rules=${hostRules}MAP * ~NOTFOUND, EXCLUDE 127.0.0.1`];
  const browser = await chromium.launch({ executablePath: variable("CHROMIUM"), args, timeout: TIMEOUT });
  const page = await browser.newPage({
    viewport: { width: 1280, height: 800 },
    ignoreHTTPSErrors: true,
    locale: "en-GB",
  });
  page.setDefaultTimeout(TIMEOUT);
  const faults: string[] = [];
  page.on("pageerror", (error) => faults.push(error.stack ?? error.message));
  page.on("dialog", (dialog) => faults.push(`a dialog: ${dialog.message()}`));
  page.on(
    "console",
    (message) => /Content Security Policy|Trusted/.test(message.text()) && faults.push(message.text()),
  );
  page.on(
    "request",
    (request) => /^(blob:)?https?:\/\/(127\.0\.0\.1|console\.test)\b/.test(request.url()) || faults.push(request.url()),
  );
  try {
    await scenario(page);
    assert.deepEqual(faults, []);
  } catch (error) {
    console.error(faults, page.url(), await page.locator("body").innerText());
    throw error;
  } finally {
    stopConsoles();
    await browser.close();
  }
}

export const see = (within: Page | Locator, text: string | RegExp) =>
  within.getByText(text).filter({ visible: true }).first().waitFor();

export const follow = (page: Page, name: string | RegExp) =>
  page.getByRole("link", { name, exact: true }).first().click();

/** Clicks a button, checks the command in its dialog, and confirms. */
export async function confirm(page: Page, button: string | RegExp, command: string | RegExp, value?: string) {
  await page.getByRole("button", { name: button, exact: true }).click();
  const dialog = page.getByRole("dialog");
  if (value) await dialog.getByRole("spinbutton").fill(value);
  await see(dialog, command);
  await dialog.locator("[type=submit]").click();
  await dialog.waitFor({ state: "hidden" });
}

/** Checks the current screen in both themes and at the width of a phone: accessibility, overflow, and injected elements. */
export async function inspect(page: Page, name: string): Promise<void> {
  await page.locator(".loading").first().waitFor({ state: "detached" });
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  for (const [variant, colorScheme, width] of [
    ["phone", "light", 375],
    ["dark", "dark", 1280],
    ["light", "light", 1280],
  ] as const) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize({ width, height: 800 });
    await page.locator(`html[data-theme=${colorScheme}]`).waitFor();
    await page.waitForFunction(() => document.documentElement.scrollWidth <= innerWidth);
    const { violations } = await page.evaluate(() =>
      (window as unknown as { axe: typeof axe }).axe.run({ resultTypes: ["violations"] }),
    );
    const serious = violations.filter(({ impact }) => impact === "serious" || impact === "critical");
    assert.deepEqual(
      serious.map(({ id, nodes }) => `${name}, ${variant}: ${id}: ${nodes[0]?.html} ${nodes[0]?.failureSummary}`),
      [],
    );
    if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${variant}.png` });
  }
  assert.equal(
    await page.locator("main img, main script, main b").count(),
    0,
    `${name} has elements from a user's text`,
  );
}

/** A page without the cookies and the storage of this one. */
export async function otherBrowser(page: Page): Promise<Page> {
  const other = (await page.context().browser()?.newPage()) ?? assert.fail();
  other.setDefaultTimeout(TIMEOUT);
  return other;
}
