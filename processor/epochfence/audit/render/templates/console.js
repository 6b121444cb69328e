// The first page replaces its changed parts, so that a selection stays while nothing happens there.
const known = new Map([...document.querySelectorAll('[data-live]')].map(part => [part.id, part.innerHTML]));
const refresh = async () => {
  try {
    const answer = await fetch(new URL(location.pathname, location.origin), {signal: AbortSignal.timeout(10000)});
    if (!answer.ok) throw new Error(answer.statusText);
    const page = new DOMParser().parseFromString(await answer.text(), 'text/html');
    document.title = page.title;
    for (const part of page.querySelectorAll('[data-live]')) {
      if (known.get(part.id) === part.innerHTML) continue;
      known.set(part.id, part.innerHTML);
      const selected = getSelection().toString().trim();
      document.getElementById(part.id).replaceWith(part);
      // The counts change all the time in an incident, also between a click on a command and Ctrl-C.
      const same = selected && [...part.querySelectorAll('code')].find(code => code.textContent === selected);
      if (same) getSelection().selectAllChildren(same);
    }
    document.getElementById('away').hidden = true;
  } catch {
    document.getElementById('away').hidden = false;
  }
  setTimeout(refresh, 2000);
};
if (known.size) setTimeout(refresh, 2000);
