// Package failovertest holds the table of faults that every caller of package failover must pass. Its members live in
// memory and run on the clock of testing/synctest, so the callers' real timeouts cost no time.
package failovertest

import (
	"context"
	"crypto/tls"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/identity"
)

// Fault is what is wrong with a member.
type Fault string

// After these faults no request has been sent, so every caller must move on.
const (
	none             Fault = "none"
	deadProcess      Fault = "dead process"                       // the host refuses the connection
	deadHost         Fault = "dead host"                          // nothing answers
	hungHandshake    Fault = "hung before the handshake"          // only the kernel accepts
	slowName         Fault = "slow DNS for one name"              // a lookup takes lookupDelay
	slowNames        Fault = "slow DNS for all names"             // the same for the other member too
	earlyCertificate Fault = "wrong clock, certificate not valid" // its clock is a day ahead
	busy             Fault = "busy"                               // both members are slow to handshake and to answer
)

// After these faults the member has received the request, so each caller says whether it moves on.
const (
	Hung        Fault = "hung after the request"       // the outcome is unknown
	Unavailable Fault = "unavailable"                  // it answers identity.ErrUnavailable
	WrongClock  Fault = "wrong clock, token not valid" // it answers identity.ErrWrongTime
	Refusal     Fault = "refusal"                      // it answers identity.ErrDenied
)

const (
	lookupDelay = 6 * time.Second // longer than agents and admins wait for a connection
	busyDelay   = time.Second     // longer than a head start, and shorter than any timeout
)

// Caller describes one caller of internal/network/failover.
type Caller struct {
	// Ask makes one request to the cluster.
	Ask func(t *testing.T, c *Cluster) error
	// Answer returns a healthy member's response, and may read the request with receive. Nil sends an empty message.
	Answer func(c *Cluster, receive func(proto.Message) error) (proto.Message, error)
	// MovesOn lists the faults after which the request goes to another member.
	MovesOn []Fault
	// InTurn says that the caller must not race connections.
	InTurn bool
	// Admit, if set, judges the path of the SPIFFE ID that the caller presents.
	Admit func(path string) error

	streams bool // a member keeps the stream open after its answer
}

func (c Caller) clientAuth() tls.ClientAuthType {
	if c.Admit == nil {
		return tls.NoClientCert
	}
	return tls.RequireAnyClientCert
}

// Healthy returns a cluster without a fault.
func Healthy(t *testing.T, caller Caller) *Cluster { return newCluster(t, none, caller) }

// Run checks a caller against a cluster of two members, once for each fault of the member that it tries first.
func Run(t *testing.T, caller Caller) {
	for _, row := range []struct {
		fault Fault
		asked []string // who gets the request, if the caller moves on
		quick bool     // whether a caller that races must be done within a second
		stays error    // what a caller gets that does not move on; nil: all must move on
	}{
		{none, []string{first}, true, nil},
		{deadProcess, []string{second}, true, nil},
		{deadHost, []string{second}, true, nil},
		{hungHandshake, []string{second}, true, nil},
		{slowName, []string{second}, true, nil},
		{slowNames, []string{first}, false, nil},
		{earlyCertificate, []string{second}, true, nil},
		{busy, []string{first}, false, nil},
		{Hung, []string{first, second}, false, context.DeadlineExceeded},
		{Unavailable, []string{first, second}, true, identity.ErrUnavailable},
		{WrongClock, []string{first, second}, true, identity.ErrWrongTime},
		{Refusal, []string{first, second}, true, identity.ErrDenied},
	} {
		t.Run(string(row.fault), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t, row.fault, caller)
				began := time.Now()
				err := caller.Ask(t, c)
				took := time.Since(began)
				time.Sleep(time.Minute) // on the fake clock: lookups end, and a repeated request would arrive
				c.mu.Lock()
				defer c.mu.Unlock()

				wantAsked, wantErr := row.asked, error(nil)
				if row.stays != nil && !slices.Contains(caller.MovesOn, row.fault) {
					wantAsked, wantErr = []string{first}, row.stays
				}
				if !errors.Is(err, wantErr) {
					t.Errorf("got the error %v, want %v", err, wantErr)
				}
				if !slices.Equal(c.asked, wantAsked) {
					t.Errorf("the request went to the members %v, want %v", c.asked, wantAsked)
				}
				waitsInTurn := caller.InTurn && (row.fault == deadHost || row.fault == hungHandshake)
				if row.quick && !waitsInTurn && took > time.Second {
					t.Errorf("it took %v, want at most a second", took)
				}
				needsOne := row.fault == none || (row.fault == busy && caller.InTurn)
				if needsOne && c.dialled != 1 {
					t.Errorf("it made %d connections, want 1", c.dialled)
				}
				if c.open != 0 {
					t.Errorf("it left %d connections open, want none", c.open)
				}
			})
		})
	}
}
