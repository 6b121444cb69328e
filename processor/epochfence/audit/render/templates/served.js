// The printed link has the password, which every relative link would inherit.
document.head.append(Object.assign(document.createElement('base'), {href: location.origin + location.pathname + location.search}));

// A search keeps what was typed into the filter's fields, although Narrow was not pressed.
document.querySelector('[role=search]').addEventListener('formdata', ({formData}) => {
  const fields = document.querySelector('.narrow');
  if (!fields) return;
  const text = formData.get('text');
  for (const name of [...formData.keys()]) formData.delete(name);
  for (const [name, value] of new FormData(fields)) if (value && name !== 'anywhere') formData.set(name, value);
  formData.set('text', text);
});

addEventListener('click', async ({target: button}) => {
  if (!button.matches('button.copy')) return;
  const command = button.previousElementSibling;
  getSelection().selectAllChildren(command);
  // Without TLS, a page of another machine has no navigator.clipboard.
  const copied = await navigator.clipboard?.writeText(command.textContent).then(() => true, () => false);
  button.textContent = copied || document.execCommand('copy') ? 'Copied' : 'Press Ctrl-C';
  setTimeout(() => { button.textContent = 'Copy'; }, 2000);
});
