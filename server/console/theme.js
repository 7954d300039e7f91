// Applies the theme before the first paint. A module would run too late, so this file is a classic script.
document.documentElement.dataset.theme = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
try {
  const saved = localStorage.getItem('corelog.theme');
  if (saved) document.documentElement.dataset.theme = saved;
} catch {
  // Without storage, the system's theme applies.
}
