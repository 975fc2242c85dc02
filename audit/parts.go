package audit

import (
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// The size limits of a record's fields are part of the format. Truncating a field would lose the basis of a decision.
// So a long detail continues under its key plus a number, and an event that exceeds one record continues in further
// records.
const (
	// cutRoom is the space that appendString reserves for the truncation mark, even if it does not truncate.
	cutRoom = len("…")
	// maxPieces and maxParts limit the cost of one event. No request is large enough to reach them.
	maxPieces = 99
	maxParts  = 32
	// partFormat takes the number of a part, from 1, and the number of parts.
	partFormat = "%d of %d"
)

// fitsOneRecord reports whether an event needs only one record. A refusal always does: it quotes arbitrary input from
// the caller, so truncating it is fine.
func (e *Event) fitsOneRecord() bool {
	return e.Outcome == Refused || len(e.Subjects) <= maxSubjects && len(e.Details) <= maxDetails &&
		!slices.ContainsFunc(e.Details, func(d Detail) bool { return !fits(d.Value, maxDetail) }) &&
		!slices.ContainsFunc(e.Audience, tooLong) && !slices.ContainsFunc(e.Workload, tooLong)
}

func fits(s string, limit int) bool {
	return len(s) <= limit && plain(s) || len(pieces(s, limit-cutRoom)) <= 1
}

func tooLong(s string) bool { return !fits(s, maxShort) }

// parts splits an event that exceeds one record. Each part repeats the common fields and carries its part number.
func (e *Event) parts() []Event {
	details := slices.Clone(e.Details)
	for _, x := range []struct {
		key  string
		list []string
	}{{"audience", e.Audience}, {"workload", e.Workload}} {
		if slices.ContainsFunc(x.list, tooLong) {
			details = append(details, Detail{x.key, strings.Join(x.list, " ")})
		}
	}
	details.sort()
	var all, inEach Details
	for _, d := range details {
		if d.Key == LoginUIDKey { // a search for that user must find every part
			inEach = append(inEach, d)
			continue
		}
		if fits(d.Value, maxDetail) {
			all = append(all, d)
			continue
		}
		for i, p := range pieces(d.Value, maxDetail-cutRoom) {
			if i == maxPieces {
				all[len(all)-1].Value += "…"
				break
			}
			all = append(all, Detail{pieceKey(d.Key, i), p})
		}
	}
	n := max(1, (len(e.Subjects)+maxSubjects-1)/maxSubjects)
	room := maxDetails - len(inEach) - 1 // one detail per record holds the part number
	if len(all)+len(inEach) > maxDetails {
		n = max(n, (len(all)+room-1)/room)
	}
	n = min(n, maxParts)
	out := make([]Event, n)
	for i := range out {
		p := *e
		if len(e.Subjects) > maxSubjects {
			p.Subjects = chunk(e.Subjects, i, n, maxSubjects)
		}
		p.Details = slices.Concat(chunk(all, i, n, room), inEach)
		if n > 1 {
			p.Details = append(p.Details, Detail{partKey, fmt.Sprintf(partFormat, i+1, n)})
		}
		out[i] = p
	}
	return out
}

// pieceKey returns the key of the i-th piece of a detail, from 0.
func pieceKey(key string, i int) string {
	if i == 0 {
		return key
	}
	return fmt.Sprintf("%s_%02d", key, i+1)
}

// chunk is the i-th of n parts of a list; the last has what is left.
func chunk[T any](all []T, i, n, size int) []T {
	from, to := min(i*size, len(all)), min((i+1)*size, len(all))
	if i == n-1 {
		to = len(all)
	}
	return all[from:to]
}

// pieces splits s into pieces of at most limit encoded bytes, after a space if possible. Their concatenation is s.
func pieces(s string, limit int) (out []string) {
	var one [12]byte
	for start := 0; start < len(s); {
		end, space, used := start, 0, 0
		for end < len(s) {
			r, n := utf8.DecodeRuneInString(s[end:])
			if used += len(appendRune(one[:0], r)); used > limit {
				break
			}
			if end += n; r == ' ' {
				space = end
			}
		}
		if end < len(s) && space > start {
			end = space
		}
		out, start = append(out, s[start:end]), end
	}
	return out
}
