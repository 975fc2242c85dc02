// Keeps a page live. The server renders everything; this script only puts new parts in place and says whether it can.
"use strict";

(() => {
  const status = document.getElementById("live");
  let source = null;
  let ended = false;
  let live = false;
  let current = new Date(); // until when the page was known to be current

  function say(state, text) {
    status.className = state;
    if (status.textContent !== text) status.textContent = text; // a screen reader announces every write
  }

  function notLive(why, since, lost) {
    if (live) current = since ?? new Date();
    live = false;
    say(lost ? "off lost" : "off", `Not live since ${current.toLocaleTimeString()}. ${why}.`);
  }

  function morph({ id, html }) {
    const part = document.getElementById(id);
    if (!part) return;
    // Links have no ID, so after rows have moved the focus is found again by the address.
    const href = part.contains(document.activeElement) && document.activeElement.getAttribute("href");
    Idiomorph.morph(part, html.trim(), {
      ignoreActiveValue: true,
      callbacks: {
        // What the operator has opened, typed or chosen stays.
        beforeAttributeUpdated: (name, node) =>
          !(name === "open" || (node.matches("input, textarea, option") && /^(value|checked|selected)$/.test(name))),
      },
    });
    if (href && document.activeElement.getAttribute("href") !== href) {
      [...part.querySelectorAll("a")].find((a) => a.getAttribute("href") === href)?.focus({ preventScroll: true });
    }
    updateTimes();
  }

  function connect() {
    if (source || ended || document.hidden) return;
    source = new EventSource(document.body.dataset.events);
    const on = (name, f) => source.addEventListener(name, (e) => f(JSON.parse(e.data)));
    on("part", morph);
    on("state", (state) => {
      if (state.live) {
        live = true;
        say("on", "Live");
      } else if (state.why) {
        notLive(state.why, new Date(state.since), state.lost);
      }
    });
    on("paused", () => disconnect("Other tabs are live: click here to resume"));
    on("ended", end);
    source.onerror = () => (source.readyState === EventSource.CLOSED ? end() : notLive("The console does not answer"));
  }

  function disconnect(why) {
    source?.close();
    source = null;
    if (!ended) notLive(why);
  }

  function end() {
    disconnect("The session has ended: run countersign console again");
    ended = true;
  }

  // The same words as duration in text.go.
  function updateTimes() {
    for (const time of document.querySelectorAll("time[datetime][title]")) {
      const ahead = (Date.parse(time.dateTime) - Date.now()) / 1000;
      const s = Math.abs(ahead);
      const [unit, name] = s < 120 ? [1, "s"] : s < 7200 ? [60, "min"] : s < 172800 ? [3600, "h"] : [86400, "days"];
      const span = `${Math.floor(s / unit)} ${name}`;
      const text = ahead > 0 ? `in ${span}` : `${span} ago`;
      if (time.textContent !== text) time.textContent = text;
    }
  }

  // A hidden tab gives up its connection: a browser allows six to one host, and nobody reads the updates.
  document.addEventListener("visibilitychange", () => (document.hidden ? disconnect("The tab was hidden") : connect()));
  addEventListener("pagehide", () => disconnect("The page was left"));
  for (const name of ["pageshow", "focus", "pointerdown", "keydown"]) addEventListener(name, connect);
  addEventListener("keydown", (e) => {
    if (e.key !== "/" || e.ctrlKey || e.metaKey || e.altKey || e.target.closest("input, select, textarea")) return;
    e.preventDefault();
    document.querySelector("[role=search] input").focus();
  });
  setInterval(updateTimes, 5000);
  say("", "Connecting…");
  connect();
})();
