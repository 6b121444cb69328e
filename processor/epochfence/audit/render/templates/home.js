// The first page patches its changed nodes in place. Replacing or moving one would lose the focus and the selection.
const identify = node => `${node.nodeName} ${node.id || node.dataset?.key || ''}`;
const isInUse = node => node.contains(document.activeElement) || getSelection().containsNode(node, true);

const patchText = (node, text) => {
  let [start, end] = [0, 0];
  const shortest = Math.min(node.length, text.length);
  while (start < shortest && node.data[start] === text[start]) start++;
  while (start + end < shortest && node.data.at(-1 - end) === text.at(-1 - end)) end++;
  node.replaceData(start, node.length - start - end, text.slice(start, text.length - end));
};

const patchAttributes = (node, fresh) => {
  for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()])) {
    if (name === 'open' || node.getAttribute(name) === fresh.getAttribute(name)) continue;
    if (fresh.hasAttribute(name)) node.setAttribute(name, fresh.getAttribute(name));
    else node.removeAttribute(name);
  }
};

const patch = (node, fresh) => {
  if (node.isEqualNode(fresh)) return;
  if (node.nodeType !== Node.ELEMENT_NODE) return patchText(node, fresh.data);
  patchAttributes(node, fresh);
  const unused = new Map();
  for (const child of node.childNodes) unused.set(identify(child), [...unused.get(identify(child)) ?? [], child]);
  const children = [...fresh.childNodes].map(freshChild => {
    const child = unused.get(identify(freshChild))?.shift();
    if (child) patch(child, freshChild);
    return child ?? freshChild;
  });
  for (const child of [...unused.values()].flat()) child.remove();
  let next = node.firstChild;
  for (const child of children) {
    if (child === next || (child.parentNode === node && isInUse(child))) next = child.nextSibling;
    else node.insertBefore(child, next);
  }
};

const showNotice = text => {
  Object.assign(document.getElementById('away'), {hidden: !text, textContent: `${text} This page may be out of date.`});
  document.body.classList.toggle('away', Boolean(text));
  if (text) document.querySelector('#live b').textContent = 'not live';
};

const refresh = async () => {
  try {
    const answer = await fetch(document.baseURI, {signal: AbortSignal.timeout(10000)});
    if (answer.status === 401) {  // asking again would open a login dialog each time
      return showNotice('The console has another password, as after a restart. Open the link that it has printed.');
    }
    const page = new DOMParser().parseFromString(await answer.text(), 'text/html');
    showNotice(answer.ok ? '' : `The console answers with the error ${answer.status}.`);
    if (answer.ok) {
      document.title = page.title;
      for (const part of page.querySelectorAll('[data-live]')) patch(document.getElementById(part.id), part);
    }
  } catch {
    showNotice('The console does not answer.');
  }
  setTimeout(refresh, 2000);
};
setTimeout(refresh, 2000);
