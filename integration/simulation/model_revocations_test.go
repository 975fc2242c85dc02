package simulation

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// This is the model's part about revocations. The value of their facts names their terms.

// revocationFact takes a workload's ID, anAgent and its ID, or thePerson. A serial number may follow.
func revocationFact(target string) string { return "revocation " + target }

const (
	anAgent   = "agent "
	thePerson = "person"
	byBan     = "by a ban" // a value without terms: the node's fact says what a ban ends
)

type revocationTerms struct {
	made   time.Time // it covers what was issued before
	blocks time.Time // until then, or zero
	ends   time.Time // with its certificate, or zero
}

func (m *model) nameRevocation(r revocationTerms) (value string) {
	value = fmt.Sprint("leak ", len(m.revocations)+1)
	m.revocations[value] = r
	return value
}

func (m *model) written(fact string) bool { return m.spans[fact] != nil }

// hasLapsed returns a test for the values whose record may be gone by now.
func (m *model) hasLapsed(now time.Time) func(value string) bool {
	return func(value string) bool {
		return !m.revocations[value].ends.IsZero() && now.After(m.revocations[value].ends)
	}
}

// covers reports whether a revocation has covered what was issued by some time, throughout p.
func (m *model) covers(fact string, issued time.Time, p period) bool {
	return m.written(fact) && !slices.ContainsFunc(m.values(fact, p), func(value string) bool {
		return !m.revocations[value].made.After(issued) || m.hasLapsed(p.to)(value)
	})
}

// mustBlock reports whether a block has stood throughout p. Members count it in whole seconds.
func (m *model) mustBlock(target string, p period) bool {
	fact := revocationFact(target)
	return m.written(fact) && !slices.ContainsFunc(m.values(fact, p), func(value string) bool {
		return m.revocations[value].blocks.Before(p.to.Add(time.Second))
	})
}

// mayDisturb reports whether, during p, the target may have been blocked or been waiting for a new SVID.
func (m *model) mayDisturb(target string, p period) bool {
	fact := revocationFact(target)
	if m.changed(fact, p) || slices.ContainsFunc(m.named(fact), m.inDoubt) {
		return true
	}
	return m.written(fact) && !m.must(fact, p, "") && slices.ContainsFunc(m.spans[fact], func(s *span) bool {
		return m.revocations[s.value].blocks.Add(callTimeout).After(p.from)
	})
}

// mayWithhold reports whether the block of another ID may take this one from the workload, because it would have more
// rights as the default.
func (m *model) mayWithhold(s subject, id string, p period) bool {
	isNamed := func(id, action string) bool {
		return slices.ContainsFunc(m.named("intention "), func(fact string) bool {
			words := strings.Fields(fact)
			return slices.Contains(words, id) && words[3] == action && m.may(fact, p, present)
		})
	}
	return slices.ContainsFunc(ids, func(other string) bool {
		return other != id && m.mayDisturb(other, p) && m.mayHave(s, other, p) &&
			(isNamed(id, allow) || isNamed(other, deny))
	})
}
