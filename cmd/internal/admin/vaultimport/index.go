package vaultimport

import (
	"slices"
	"strconv"
	"strings"

	"countersign.io/countersign/store/idindex"
)

// A Vault with many roles has about as many directories, entities and entries. These lookups let each role visit only
// those that concern it, so that the time of an import does not grow with the square of that number.

// withPrefix returns those of the sorted names that begin with the prefix.
func withPrefix(names []string, prefix string) []string {
	start, _ := slices.BinarySearch(names, prefix)
	end := start
	for end < len(names) && strings.HasPrefix(names[end], prefix) {
		end++
	}
	return names[start:end]
}

// byAccount holds values that each concern a service account, or a set of them. The zero value is empty.
type byAccount[T any] struct {
	values    []T
	accounts  []account
	positions idindex.Index[int]
}

func (a account) indexName() idindex.Name { return idindex.OfGlobs(a.cluster, a.namespace, a.name) }

func (x *byAccount[T]) add(a account, value T) {
	x.positions.Add(a.indexName(), strconv.Itoa(len(x.values)), len(x.values))
	x.values, x.accounts = append(x.values, value), append(x.accounts, a)
}

// overlapping returns the values whose accounts overlap with these, in the order in which they were added.
func (x *byAccount[T]) overlapping(a account) []T {
	return x.search(a, func(other account) bool {
		_, overlap := a.intersect(other)
		return overlap
	})
}

// search returns the values whose accounts pass the test, in the order in which they were added. It tests only those
// that may match a, whose fields can have wildcards, such as team-*.
func (x *byAccount[T]) search(a account, test func(account) bool) (values []T) {
	for _, i := range slices.Sorted(x.positions.Overlapping(a.indexName())) {
		if test(x.accounts[i]) {
			values = append(values, x.values[i])
		}
	}
	return values
}
