// The programs of this node's daemon.

import { call, load } from "./api.js";
import { button, byId, element, follow, say, set } from "./dom.js";
import { count, timeOfDay } from "./format.js";
import { mesh } from "./state.js";

export async function refreshPrograms() {
  const answer = await load("programs", "v1/programs");
  if (!answer) return;
  mesh.programs = answer.programs.map((program) => ({ ...program, mayChange: answer.may_change }));
  byId("programs").hidden = mesh.programs.length === 0;
  byId("programs-locked").hidden = answer.may_change;
  showProgramRows(mesh.programs);
}

const PROGRAM_STYLES = { ready: "good", failing: "bad", idle: "dim", stopped: "dim" };

const showProgramRows = follow(
  byId("program-table"),
  ({ program }) => program,
  ({ program: name }) => {
    const cells = [element("td"), ...[0, 1, 2].map(() => element("td", { class: "number" }))];
    const [outcome, failure] = [element("small", { role: "status" }), element("small")];
    let shown;
    const change = async (action) => {
      if (action !== "start" && !confirm(`${action === "stop" ? "Stop" : "Revert"} ${name}?`)) return;
      outcome.className = "dim";
      say(outcome, `Waiting for the ${action}.`);
      try {
        // A change takes as long as the program needs, so this request has no timeout.
        await call(`v1/programs/${encodeURIComponent(name)}/${action}`, {
          method: "POST",
          signal: new AbortController().signal,
        });
        say(outcome, "");
      } catch (error) {
        outcome.className = "bad";
        say(outcome, error.message);
      }
      await refreshPrograms();
    };
    const toggle = button("", () => change(isOff(shown) ? "start" : "stop"));
    const revert = button("Revert", () => change("revert"), { "aria-label": `Revert ${name}` });
    const actions = element(
      "tr",
      { class: "actions" },
      element("td", { colspan: 5 }, toggle, revert, outcome, failure),
    );
    const update = (program) => {
      shown = program;
      const { state, ready, instances, version, restarts, last_exit, mayChange } = program;
      const texts = [state, `${ready}/${instances}`, String(version), count(restarts)];
      for (const [at, text] of texts.entries()) say(cells[at], text);
      cells[0].className = PROGRAM_STYLES[state] ?? "warning";
      say(toggle, isOff(program) ? "Start" : "Stop");
      set(toggle, { "aria-label": `${toggle.textContent} ${name}` });
      toggle.hidden = !mayChange;
      revert.hidden = !mayChange || version === 1;
      failure.className = state === "failing" ? "bad" : "dim";
      say(
        failure,
        last_exit
          ? `Failed at ${timeOfDay(last_exit.at_ms)}: ${last_exit.reason}. ${last_exit.output.trimEnd().split("\n").pop()}`
          : "",
      );
      actions.hidden = !mayChange && !last_exit;
    };
    return { root: element("tbody", {}, element("tr", {}, element("td", {}, name), ...cells), actions), update };
  },
);

const isOff = ({ state }) => state === "stopped" || state === "idle";
