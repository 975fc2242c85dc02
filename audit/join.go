package audit

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file undoes for readers what parts.go does to a long event.

// Withheld takes the place of a detail that the reader may not see.
const Withheld = "withheld"

// WholeDetail joins the pieces of a detail. get returns the value of a key, or "".
func WholeDetail(key string, get func(key string) string) string {
	var whole strings.Builder
	for i := 0; get(pieceKey(key, i)) != ""; i++ {
		whole.WriteString(get(pieceKey(key, i)))
	}
	return whole.String()
}

// Joiner turns records back into events, each with all its subjects and with every detail in one piece. It takes the
// records of several members, each member's in their order. The zero value is ready for use.
type Joiner struct {
	open map[string][]*Record // by member, the first parts of an event
}

// Add returns the events that are finished with r, each as its first record. An event of which a filter has left out
// some parts keeps the detail "part".
func (j *Joiner) Add(r *Record) (whole []*Record) {
	number, count := r.part()
	parts := j.open[r.Member]
	delete(j.open, r.Member)
	if len(parts) > 0 && !r.continues(parts[len(parts)-1]) {
		whole, parts = append(whole, join(parts)), nil
	}

	parts = append(parts, r)
	if number == count {
		return append(whole, join(parts))
	}
	if j.open == nil {
		j.open = map[string][]*Record{}
	}
	j.open[r.Member] = parts
	return whole
}

// Rest returns the events whose last part has not come.
func (j *Joiner) Rest() (rest []*Record) {
	for _, member := range slices.Sorted(maps.Keys(j.open)) {
		rest = append(rest, join(j.open[member]))
	}
	j.open = nil
	return rest
}

func (r *Record) part() (number, count int) {
	if _, err := fmt.Sscanf(r.Details.Get(partKey), partFormat, &number, &count); err != nil {
		return 1, 1
	}
	return number, count
}

// continues relies on the parts of an event having consecutive sequence numbers.
func (r *Record) continues(earlier *Record) bool {
	number, _ := r.part()
	before, _ := earlier.part()
	return number > before && r.Seq-earlier.Seq == uint64(number-before)
}

func join(parts []*Record) *Record {
	whole, details := *parts[0], map[string]string{}
	whole.Subjects, whole.Details = slices.Clone(whole.Subjects), nil
	for i, p := range parts {
		if i > 0 && !slices.Equal(p.Subjects, parts[0].Subjects) { // a short list is repeated in each part
			whole.Subjects = append(whole.Subjects, p.Subjects...)
		}
		for _, d := range p.Details {
			details[d.Key] = d.Value
		}
	}
	if _, count := parts[0].part(); count == len(parts) {
		delete(details, partKey)
	}

	// In this order, a detail comes before its further pieces.
	for _, key := range slices.Sorted(maps.Keys(details)) {
		if _, left := details[key]; !left {
			continue
		}
		value := WholeDetail(key, func(key string) string { return details[key] })
		for i := 1; details[pieceKey(key, i)] != ""; i++ {
			delete(details, pieceKey(key, i))
		}
		whole.Details = append(whole.Details, Detail{key, value})
	}
	return &whole
}
