package idindex

import (
	"path"
	"slices"
	"testing"
)

// words returns every text of the letters a and b with at most n letters.
func words(n int) []string {
	all := []string{""}
	for i := 0; len(all[i]) < n; i++ {
		all = append(all, all[i]+"a", all[i]+"b")
	}
	return all
}

// With at most one wildcard in a segment, the index is exact: it returns a glob if and only if some text matches both.
func TestGlobsOverlapExactly(t *testing.T) {
	globs := words(3)[1:]
	for _, head := range words(2) {
		for _, tail := range words(2) {
			globs = append(globs, head+"*"+tail)
		}
	}

	var index Index[string]
	texts := map[string][]string{}
	for _, glob := range globs {
		index.Add(OfGlobs(glob), glob, glob)
		for _, text := range words(4) {
			if ok, _ := path.Match(glob, text); ok {
				texts[glob] = append(texts[glob], text)
			}
		}
	}

	for _, query := range globs {
		var want []string
		for _, glob := range globs {
			if slices.ContainsFunc(texts[glob], func(text string) bool { return slices.Contains(texts[query], text) }) {
				want = append(want, glob)
			}
		}
		slices.Sort(want)

		if got := slices.Sorted(index.Overlapping(OfGlobs(query))); !slices.Equal(got, want) {
			t.Errorf("the globs that overlap %q are %q, want %q", query, got, want)
		}
	}
}
