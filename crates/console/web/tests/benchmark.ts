// The browser's part of `stack-bench console`. LARGE_TOKEN is for a cluster with 1,000 services.

import type { Page } from "playwright-core";
import { deploy, inBrowser, see, shell, startConsole, variable } from "./harness";

const RUNS = 7;
const FRAMES = 300;

const row = (work: string, values: number[], unit = "milliseconds") =>
  console.log(JSON.stringify({ work, unit, values }));

/** From the start of the navigation to the frame with the content, without the browser's cache. */
async function timeToContent(page: Page, path: string, selector: string): Promise<number[]> {
  const times: number[] = [];
  for (let run = 0; run < RUNS; run++) {
    await page.goto(new URL(path, page.url()).href, { waitUntil: "commit" });
    times.push(
      await (
        await page.waitForFunction((wanted) => (document.querySelector(wanted) ? performance.now() : 0), selector)
      ).jsonValue(),
    );
  }
  return times;
}

await inBrowser(async (page) => {
  const devtools = await page.context().newCDPSession(page);
  await devtools.send("Network.enable");
  await devtools.send("Network.setCacheDisabled", { cacheDisabled: true });
  await page.goto(await startConsole({ STACK_TOKEN: variable("LARGE_TOKEN") }));
  await see(page, "5000 of 5000");
  const size = await page.evaluate(() =>
    performance.getEntries().reduce((sum, entry) => sum + ((entry as PerformanceResourceTiming).transferSize ?? 0), 0),
  );
  row("transferred for the first screen, with headers and data", [size / 1000], "kilobytes");
  row("first screen, 1,000 services and 5,000 tasks", await timeToContent(page, "/", ".tiles"));
  row("list of 1,000 stacks", await timeToContent(page, "/stacks", "tbody tr"));
  row("one of them, with its tasks", await timeToContent(page, "/stacks/app500", "[aria-label=Tasks] tbody tr"));
});

await deploy("noisy", {
  web: {
    command: shell(
      "seq 100000 | sed 's|.*|GET /products/& 200 in 12 ms, for a client with a long name|'; exec sleep 100000",
    ),
  },
});
await inBrowser(async (page) => {
  await page.goto(await startConsole());
  await see(page, "Replicas ready");
  const started = performance.now();
  await page.goto(new URL("/stacks/noisy/logs?tail=100000", page.url()).href);
  await page.waitForFunction(() => (document.querySelector(".lines")?.scrollHeight ?? 0) >= 100_000 * 20);
  row("100,000 log lines loaded", [performance.now() - started]);
  for (const [how, step] of [
    ["5 lines", 100],
    ["300 lines", 6000],
  ] as const) {
    const frames = await page.getByRole("log").evaluate(
      async (box, [count, pixels]) => {
        const times: number[] = [];
        for (let frame = 0; frame <= count; frame++) {
          box.scrollTop -= pixels;
          times.push(await new Promise(requestAnimationFrame));
        }
        return times.slice(1).map((time, index) => time - (times[index] ?? 0));
      },
      [FRAMES, step] as const,
    );
    row(`a frame while scrolling them by ${how}`, frames);
  }
});
