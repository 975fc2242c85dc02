package client

import (
	"crypto/x509"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/api/adminconn"
	"countersign.io/countersign/cmd/internal/admin/contexts"
	"countersign.io/countersign/identity"
)

// ContextVariable selects a context for one shell.
const ContextVariable = "COUNTERSIGN_CONTEXT"

// MemberVariable returns the name of a variable that is set and names a member, or "". It overrides the selected
// context, so that a login does not redirect a script that was written for a local member.
func MemberVariable() string {
	for _, name := range []string{"COUNTERSIGN_ADMIN_SOCKET", "COUNTERSIGN_MEMBER"} {
		if os.Getenv(name) != "" {
			return name
		}
	}
	return ""
}

// selection is the result of ContextName.
type selection struct {
	name string
	err  error
}

// ContextName returns the context that a command uses, or "". Flags come first, then the environment, and then the
// selected context.
func (t Target) ContextName() (string, error) {
	named, env := t.Socket != "" || len(t.Members) > 0, os.Getenv(ContextVariable)
	switch other := MemberVariable(); {
	case t.selected != nil:
		return t.selected.name, t.selected.err
	case t.Context != "" && named:
		return "", fmt.Errorf("%w: --context cannot be combined with --socket or --member",
			identity.ErrInvalid)
	case t.Context != "" || named:
		return t.Context, nil
	case env != "" && other != "":
		return "", fmt.Errorf("%w: $%s and $%s both select the member to connect to. Unset one of them",
			identity.ErrInvalid, ContextVariable, other)
	case env != "" || other != "":
		return env, nil
	}
	return contexts.Current()
}

// settled returns a Target that keeps to its context, or to none, whatever is selected later.
func (t Target) settled() Target {
	name, err := t.ContextName()
	t.selected = &selection{name, err}
	return t
}

// loadContext returns nil if the command uses no context.
func (t Target) loadContext() (*contexts.Context, error) {
	name, err := t.ContextName()
	if name == "" || err != nil {
		return nil, err
	}
	return contexts.Load(name)
}

func fromContext(c *contexts.Context) (*adminconn.Credentials, error) {
	defer clear(c.Key)
	switch end := c.Expires(); {
	case end.IsZero():
		return nil, fmt.Errorf("%w: you are not logged in to context %s. To log in, run: `countersign login "+
			"--context %[2]s`",
			identity.ErrUnauthenticated, c.Name)
	case time.Now().After(end):
		return nil, fmt.Errorf("%w: your session in context %s expired at %s. To log in again, run: `countersign "+
			"login --context %[2]s`",
			identity.ErrUnauthenticated, c.Name, end.UTC().Format(time.RFC3339))
	}
	svid, err := x509svid.ParseRaw(slices.Concat(c.Chain...), c.Key)
	var roots []*x509.Certificate
	if err == nil {
		roots, err = x509.ParseCertificates(slices.Concat(c.Roots...))
	}
	if err != nil {
		return nil, fmt.Errorf("%w: context %s is damaged (%v). To log in again, run: `countersign login --context "+
			"%[2]s`",
			identity.ErrInvalid, c.Name, err)
	}
	bundle := x509bundle.FromX509Authorities(svid.ID.TrustDomain(), roots)
	return &adminconn.Credentials{SVID: svid, Bundle: bundle, CheckChains: rejectKeys(c.Revoked)}, nil
}
