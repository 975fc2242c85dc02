package secrets

import (
	"maps"
	"strings"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secrettemplate"
	"countersign.io/countersign/workloadapi/secrets"
)

// receipts remembers which values a follower has, so that it can keep them across a restart of the agent.
type receipts struct {
	byName map[string]string
	until  secrets.Deadline // the end of the workload's last SVID, at which the follower drops them
}

// track returns a function that notes each state, and passes it on.
func (r *receipts) track(send func(secrets.State)) func(secrets.State) {
	r.byName = map[string]string{}
	return func(st secrets.State) {
		name, _, _ := strings.Cut(st.Name, "#")
		if st.Secret != nil || !secrets.Passing(st.Err) {
			r.byName[name] = st.Secret.GetReceipt()
		}
		if !st.Until.IsZero() {
			r.until = secrets.At(st.Until)
		}
		send(st)
	}
}

func (r *receipts) current() map[string]string {
	if r.until.Passed() {
		clear(r.byName)
	}
	return maps.Clone(r.byName)
}

// uses lists what the program needs. A version without it must not stop the program, which could not start again.
func (s *Supply) uses() []*secretv1.Use {
	all := s.env.Request().Uses
	for _, use := range all {
		// The other encodings leave no NUL byte, so any value fits into a variable. For a login, the agent must know
		// in any case that the program cannot get a new CA.
		use.Variable = use.Encoding == "" || use.Encoding == secrettemplate.Raw ||
			strings.HasPrefix(use.Name, secret.DatabasePrefix)
	}
	return append(all, s.folder.Request().Uses...)
}
