package secrets

import (
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// lease is a database login in the program's environment.
type lease struct {
	id     string
	expiry time.Time
	ends   secrets.Deadline
}

// trackLogin keeps s.login and s.ends up to date. Once the program has started, it has the use of an extension, but
// not of a replacement. A state without a secret leaves the value, and so its end.
func (s *Supply) trackLogin(st secrets.State, started bool) {
	// The other fields, such as the host, outlast the login.
	personal := slices.ContainsFunc(s.inEnv, func(it secrets.Item) bool {
		return it.Name == st.Name && slices.Contains([]string{"", "username", "password", "url"}, it.Field)
	})
	if st.Secret == nil || !personal || !strings.HasPrefix(st.Name, secret.DatabasePrefix) {
		return
	}
	old, expiry := s.leases[st.Name], api.TimeFromWire(st.Secret.ExpiresAt)
	extended := old.id == st.Secret.Id && expiry.After(old.expiry)
	if started && !extended {
		return
	}
	s.leases[st.Name] = lease{st.Secret.Id, expiry, secrets.At(expiry)}
	s.login = st.Name
	for name, l := range s.leases {
		if l.expiry.Before(s.leases[s.login].expiry) {
			s.login = name
		}
	}
	s.ends = s.leases[s.login].ends
}
