package logsearch

import (
	"context"
	"fmt"
	"maps"
	"net/mail"
	"path"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
)

// maxAliases bounds the IDs that one name stands for in a query.
const maxAliases = 1000

// NameClaims maps the details of a login's record that hold a person's further names to their claims.
var NameClaims = []struct{ Detail, Claim string }{
	{"email", "email"}, {"username", "preferred_username"}, {"upn", "upn"}, {"full_name", "name"},
}

// Person is one subject of one provider. People may choose their own names, so a name must never grant anything.
type Person struct {
	Key      string          // see revocation.PersonOf
	IDs      map[string]bool // of the sessions; each username gives another
	LoggedIn bool            // at least one attempt has succeeded

	names  map[string]bool // folded
	latest *audit.Record
}

// String names the person as of the last login.
func (p *Person) String() string {
	d := p.latest.Details
	return fmt.Sprintf("%q (provider %s, subject %q)", d.Get("name"), d.Get("provider"), d.Get("sub"))
}

// HasHad reports whether any login of the person had the name.
func (p *Person) HasHad(name string) bool { return p.names[fold(name)] }

// Has reports whether the person's last login had the name.
func (p *Person) Has(name string) bool { return slices.Contains(namesIn(p.latest), fold(name)) }

// Name returns the name in a text that somebody has typed or pasted, such as "Ann Lee <ann@example.org>".
func Name(text string) string {
	text = strings.TrimPrefix(strings.TrimSpace(text), "mailto:")
	if a, err := mail.ParseAddress(text); err == nil && strings.HasSuffix(text, ">") {
		return a.Address
	}
	return text
}

// FitsID reports whether an ID keeps the letters of a name. It has an underscore for each that is not ASCII.
func FitsID(name string) bool {
	return !strings.ContainsFunc(Name(name), func(c rune) bool { return c > unicode.MaxASCII })
}

func fold(name string) string { return strings.ToLower(strings.Join(strings.Fields(Name(name)), " ")) }

func namesIn(login *audit.Record) (names []string) {
	d := login.Details
	texts := []string{d.Get("name"), d.Get("sub"), path.Base(path.Dir(login.Subjects[0]))}
	for _, n := range NameClaims {
		texts = append(texts, d.Get(n.Detail))
	}
	for _, text := range texts {
		if name := fold(text); name != "" {
			names = append(names, name)
		}
	}
	return names
}

// People returns everybody whose ID token a member has verified, as far as the logs go back. Refused logins count,
// because only those have a blocked person's new name.
func (l *Logs) People(ctx context.Context, limit time.Duration) (people []*Person, gaps []string) {
	logins := func() *adminv1.AuditQuery {
		return &adminv1.AuditQuery{
			Subject: l.TrustDomain.IDString() + "/" + identity.ReservedPath + "/person/",
			Actions: []string{string(audit.IssuePerson)},
		}
	}
	// A search begins with the oldest records. If it runs out of time, it must not miss the open sessions.
	recent, older := logins(), logins()
	recent.Since = timestamppb.New(l.Now().Add(-identity.MaxX509TTL - time.Hour))
	older.Until = recent.Since
	found := map[string]*Person{}
	gaps = l.SearchWithin(ctx, limit, Aliases{}, func(e *audit.Record) {
		id, _ := spiffeid.FromString(e.Subjects[0])
		key := revocation.PersonOf(id)
		if key == "" {
			return
		}
		if found[key] == nil {
			found[key] = &Person{Key: key, IDs: map[string]bool{}, names: map[string]bool{}, latest: e}
		}
		found[key].add(e)
	}, recent, older)
	for _, key := range slices.Sorted(maps.Keys(found)) {
		people = append(people, found[key])
	}
	return people, gaps
}

func (p *Person) add(login *audit.Record) {
	p.IDs[login.Subjects[0]] = true
	p.LoggedIn = p.LoggedIn || login.Outcome == audit.OK
	for _, name := range namesIn(login) {
		p.names[name] = true
	}
	if !login.Time.Before(p.latest.Time) && login.Details.Get("sub") != "" {
		p.latest = login
	}
}

// Aliases are other texts for the two texts of a query, such as the IDs of the people whom they name.
type Aliases struct {
	Who, Subject []string
	Gaps         []string // beyond those that the query will report itself
}

// Aliases looks up the texts of an admin's query. Nil Logs know nobody. A query from SearchWithin has brought its own.
func (l *Logs) Aliases(ctx context.Context, who, subject string) (a Aliases) {
	if also, inSearch := ctx.Value(searchKey{}).(Aliases); inSearch {
		return also
	}
	mayBeName := func(text string) bool {
		return text != "" && !strings.Contains(text, "/") && (strings.Contains(text, "@") || l.HasLogins())
	}
	if l == nil || (!mayBeName(who) && !mayBeName(subject)) {
		return a
	}
	people, gaps := l.People(ctx, Brief)
	whole := !TimedOut(gaps)
	idsOf := func(name string) (ids []string) {
		for _, p := range people {
			if p.HasHad(name) {
				ids = slices.AppendSeq(ids, maps.Keys(p.IDs))
			}
		}
		whole = whole && len(ids) <= maxAliases
		return ids[:min(len(ids), maxAliases)]
	}
	a.Who, a.Subject = idsOf(who), idsOf(subject)
	if !whole {
		a.Gaps = []string{"not all logins were searched, so a person's records under another name may be missing. " +
			"Search for the last segment of the person's SPIFFE ID, including the slash"}
	}
	return a
}

// AddTo widens a filter.
func (a Aliases) AddTo(f *audit.Filter) {
	f.WhoAlso, f.SubjectAlso = slices.Concat(f.WhoAlso, a.Who), slices.Concat(f.SubjectAlso, a.Subject)
}
