package secrets

import (
	"bytes"
	"errors"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/workloadapi/secrets"
)

// lease is a database login in the program's environment.
type lease struct {
	id     string
	expiry time.Time
	// limit is on the monotonic clock, in case the wall clock is set back. It allows the login's whole lifetime,
	// because the wall clock may have been ahead when the login arrived.
	limit time.Time
}

// end returns the login's deadline by what both clocks show now.
func (l lease) end() secrets.Deadline {
	if time.Until(l.limit) < time.Until(l.expiry) {
		return secrets.At(time.Now().Add(time.Until(l.limit)))
	}
	return secrets.At(l.expiry)
}

// trackLogin keeps s.leases up to date. Once the program has started, it has the use of an extension, but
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
	limit := time.Now().Add(expiry.Sub(st.Secret.CreatedAt.AsTime()))
	if extended {
		limit = old.limit.Add(expiry.Sub(old.expiry))
	}
	s.leases[st.Name] = lease{st.Secret.Id, expiry, limit}
}

// stopWithLogins stops the program if a login in its environment has ended. It returns when to call it again.
func (s *Supply) stopWithLogins() time.Duration {
	wait := task.OnWake
	for name, l := range s.leases {
		if s.reactions[name].action == actionNone {
			continue
		}
		if end := l.end(); end.Passed() || errors.Is(s.env.Why(name), identity.ErrDenied) {
			s.stop("the login " + name + " in its environment has expired or was revoked")
		} else {
			wait = min(wait, end.Wait())
		}
	}
	return wait
}

// differsOnlyInCA reports whether two values of an item would be equal if its login had kept its certificates.
func differsOnlyInCA(it secrets.Item, a, b []byte) bool {
	const same = "-"
	return strings.HasPrefix(it.Name, secret.DatabasePrefix) && bytes.Equal(it.WithCA(a, same), it.WithCA(b, same))
}
