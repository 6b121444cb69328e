addEventListener('click', async ({target: button}) => {
  if (!button.matches('button.copy')) return;
  const command = button.previousElementSibling;
  getSelection().selectAllChildren(command);
  // Without TLS, a page of another machine has no navigator.clipboard.
  const copied = await navigator.clipboard?.writeText(command.textContent).then(() => true, () => false);
  button.textContent = copied || document.execCommand('copy') ? 'Copied' : 'Press Ctrl-C';
  setTimeout(() => { button.textContent = 'Copy'; }, 2000);
});
