package revocation

import (
	"slices"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
)

// PersonOf returns the part of a session's ID that no new name changes: PROVIDER/HASH, where the hash is that of the
// subject. It is empty for any other ID.
func PersonOf(session spiffeid.ID) string {
	rest, ok := strings.CutPrefix(session.Path(), personPath)
	if !ok {
		return ""
	}
	if parts := strings.Split(rest, "/"); len(parts) == 3 {
		return parts[0] + "/" + parts[2]
	}
	return ""
}

// AddsPeopleTo reports whether stored is this record as a state below feature level 6 has kept it.
func (r *Record) AddsPeopleTo(stored *Record) bool {
	return stored.Revision == r.Revision && len(stored.People) == 0 && len(r.People) > 0
}

// ofPerson returns a record that has the session's person among its People and that applies, or nil.
func (s *Set) ofPerson(session spiffeid.ID, applies func(*Record) bool) *Record {
	person := PersonOf(session)
	if person == "" {
		return nil
	}
	for _, r := range s.people {
		if slices.Contains(r.People, person) && applies(r) {
			return r
		}
	}
	return nil
}

// replacePeople is the part of replace that keeps Set.people.
func (e *edit) replacePeople(old, r *Record) {
	if old != nil && len(old.People) > 0 {
		e.to.people = slices.DeleteFunc(slices.Clone(e.to.people), func(o *Record) bool { return o == old })
	}
	if r != nil && len(r.People) > 0 {
		e.to.people = append(slices.Clip(e.to.people), r)
	}
}
