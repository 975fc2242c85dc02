package vaultimport

import (
	"slices"
	"strings"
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
	positions map[[2]string][]int // by namespace and name, where an empty text stands for every value
}

func (x *byAccount[T]) add(a account, value T) {
	if x.positions == nil {
		x.positions = map[[2]string][]int{}
	}
	for _, key := range [][2]string{{a.namespace, a.name}, {a.namespace, ""}, {"", a.name}, {"", ""}} {
		x.positions[key] = append(x.positions[key], len(x.values))
	}
	x.values = append(x.values, value)
}

// overlapping returns the values whose accounts overlap with these, in the order in which they were added. It does not
// compare the Kubernetes clusters.
func (x *byAccount[T]) overlapping(a account) (values []T) {
	keys := func(field string) []string {
		if field == anyName {
			return []string{""}
		}
		return []string{field, anyName}
	}

	var positions []int
	for _, namespace := range keys(a.namespace) {
		for _, name := range keys(a.name) {
			positions = append(positions, x.positions[[2]string{namespace, name}]...)
		}
	}

	slices.Sort(positions)
	for _, i := range slices.Compact(positions) {
		values = append(values, x.values[i])
	}
	return values
}
