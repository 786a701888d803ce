// Reorders the results of mdBook's search. Its index splits `--max-body` and `no-route` into common words, and favours
// short sections, so the table that defines such a term would come far down the list.
(() => {
  // A guide says what to do about an error. Few readers look for old releases or for the code.
  const PART_WEIGHTS = { guide: 1.2, changelog: 0.4, contributing: 0.4 };
  const prototype = window.elasticlunr.Index.prototype;
  const search = prototype.search;

  prototype.search = function (query, options) {
    const find = (text) => search.call(this, text, options);
    const phrase = query.toLowerCase();
    // The rarer a word is, the more it counts.
    const words = phrase.split(/[\s-]+/).map((word) => {
      const sections = new Set(find(word).map((result) => result.ref));
      return { sections, weight: Math.log(1 + this.documentStore.length / sections.size) };
    });

    const rank = ({ ref, doc, score }) => {
      const found = words.reduce((sum, word) => sum + (word.sections.has(ref) ? word.weight : 0), 0);
      const isVerbatim = `${doc.title} ${doc.body}`.toLowerCase().includes(phrase);
      const partWeight = PART_WEIGHTS[window.search.doc_urls[ref].split(/[/.]/)[0]] ?? 1;
      // The index's own score prefers headings and repeated words. Its root keeps it from outweighing a missing word.
      return found * score ** 0.25 * (isVerbatim ? 4 : 1) * partWeight;
    };
    return find(query)
      .map((result) => ({ ...result, score: rank(result) }))
      .sort((a, b) => b.score - a.score);
  };
})();
