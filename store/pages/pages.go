// Package pages reads a list of the store that comes in pages.
package pages

import "iter"

// All yields the records of all pages. list must return an empty key with the last page.
func All[T any](list func(after string, limit int) (page []T, next string)) iter.Seq[T] {
	return func(yield func(T) bool) {
		for after, more := "", true; more; more = after != "" {
			var page []T
			page, after = list(after, 1000)
			for _, r := range page {
				if !yield(r) {
					return
				}
			}
		}
	}
}
