package rollout

import (
	"strings"
	"testing"
	"time"

	"countersign.io/countersign/identity"
)

type moving struct {
	records
	migration *identity.Migration
}

func (m moving) Migration() *identity.Migration { return m.migration }

func TestSPIREIsUnaskedOnlyDuringAMove(t *testing.T) {
	for _, migration := range []*identity.Migration{nil, {Phase: identity.MigrationActive}} {
		l := &List{
			Records: moving{migration: migration}, Entries: noDownstreams{},
			Agents:           func() []identity.Agent { return nil },
			PartnerFetchTime: func() time.Duration { return time.Hour },
		}
		for _, kind := range []identity.AuthorityKind{identity.AuthorityX509, identity.AuthorityJWT} {
			listed := names(l.Unasked(kind, nil, time.Now()))
			if strings.Contains(listed, "SPIRE") != migration.Active() {
				t.Errorf("%s, with a move: %t: the list is %q", kind, migration.Active(), listed)
			}
		}
	}
}

type noDownstreams struct{ Entries }

func (noDownstreams) DownstreamIDs() []string { return nil }
