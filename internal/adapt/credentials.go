package adapt

import (
	"context"
	"fmt"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/authn"
)

// In this file C is rpc.Caller, whose package imports this one.

// RecordsOf returns nil for a state by which no credential can be judged.
func RecordsOf(given any) authn.Records { return or[authn.Records](given, nil) }

// CredentialsOf returns the state of an authn.Checker. accounts are those of its Config, and may be nil.
func CredentialsOf(given any, accounts authn.Accounts) authn.State {
	return or[authn.State](given, struct {
		authn.Records
		authn.Added
	}{older{given: given}.records(), older{given, accounts}})
}

func (o older) records() authn.Records { return or[authn.Records](o.given, noRecords{o}) }

// noRecords knows at most the authorities and the members, so whatever rests on another record is refused.
type noRecords struct{ older }

func (noRecords) Entry(string) (*identity.Entry, bool)             { return nil, false }
func (noRecords) Entries(string, int) ([]*identity.Entry, string)  { return nil, "" }
func (noRecords) AdminEntries(string) []*identity.Entry            { return nil }
func (noRecords) Agent(string) (*identity.Agent, bool)             { return nil, false }
func (noRecords) Agents(string, int) ([]*identity.Agent, string)   { return nil, "" }
func (noRecords) BannedWith(*identity.Agent) (string, bool)        { return "", false }
func (noRecords) NodeBanned(_, _ string) bool                      { return false }
func (noRecords) KubeCluster(string) (*identity.KubeCluster, bool) { return nil, false }
func (noRecords) KubeClusters() []identity.KubeCluster             { return nil }

func (n noRecords) Authorities() []identity.Authority {
	if has, ok := n.given.(interface{ Authorities() []identity.Authority }); ok {
		return has.Authorities()
	}
	return nil
}

// AccountsOf returns the ACME accounts of a state, or the others if it keeps none.
func AccountsOf(given any, others authn.Accounts) authn.Accounts { return or(given, others) }

// Powers decides which SVIDs get the digests that give power. *access.Service implements it.
type Powers[C any] interface {
	Credentials() *authn.Checker
	HasSecurity(C) bool
}

// PowersOf returns nil for an older type. No SVID then gets power.
func PowersOf[C any](given any) Powers[C] { return or[Powers[C]](given, nil) }

// Doorkeeper decides whether a caller's credential counts at a door. *access.Service implements it.
type Doorkeeper[C any] interface {
	// Admit may wait for the leader. It must refuse if it cannot tell.
	Admit(ctx context.Context, c C, door authn.Door) (authn.Verdict, error)
}

// Policy is the part of rpc.Policy that judged callers before there were doors.
type Policy[C any] interface {
	LiveAgent(C) (*identity.Agent, error)
	RoleOf(C) identity.AdminRole
	CheckAdmin(c C, method string, need identity.AdminRole) error
}

// DoorkeeperOf is like StateOf.
func DoorkeeperOf[C any](given Policy[C]) Doorkeeper[C] {
	return or[Doorkeeper[C]](given, olderPolicy[C]{given})
}

// KnowsRevocations is false for an older Policy, which is therefore asked only once in a call.
func KnowsRevocations[C any](d Doorkeeper[C]) bool {
	_, isOlder := d.(olderPolicy[C])
	return !isOlder
}

// olderPolicy asks a Policy the questions that it can answer, and refuses at all other doors.
type olderPolicy[C any] struct{ Policy[C] }

func (p olderPolicy[C]) Admit(_ context.Context, c C, door authn.Door) (v authn.Verdict, err error) {
	switch door {
	case authn.Open:
	case authn.Agent:
		v.Agent, err = p.LiveAgent(c)
	case authn.AdminRead, authn.AdminChange:
		v.Role, err = p.RoleOf(c), p.CheckAdmin(c, "the call", identity.AdminReader)
	default:
		err = fmt.Errorf("%w: this member does not support this type of request, because it is a custom build that "+
			"uses an older authorization interface. Use a standard Countersign member",
			identity.ErrDenied)
	}
	return v, err
}
