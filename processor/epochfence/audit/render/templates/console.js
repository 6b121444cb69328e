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
      const opened = new Set([...document.querySelectorAll('details[open]')].map(one => one.dataset.of));
      for (const one of part.querySelectorAll('details')) one.open = opened.has(one.dataset.of);
      document.getElementById(part.id).replaceWith(part);
    }
    document.getElementById('away').hidden = true;
  } catch {
    document.getElementById('away').hidden = false;
  }
  setTimeout(refresh, 2000);
};
if (known.size) setTimeout(refresh, 2000);
