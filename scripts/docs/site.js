// In a search query, a leading hyphen excludes a term, so a query for a `--flag` would not find it.
document.querySelector(".md-search__input").addEventListener("input", ({ target }) => {
  if (target.value.startsWith("--")) target.value = target.value.slice(2);
});
