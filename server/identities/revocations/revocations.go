// Package revocations serves the admin calls for revocations. Package revocation decides what one covers, create.go
// makes the record, and report.go says what is left to do.
package revocations

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/revocation"
	"countersign.io/countersign/server/audit/logsearch"
	"countersign.io/countersign/server/authority/livesvids"
	"countersign.io/countersign/server/authority/rollout"
	"countersign.io/countersign/server/calls/authn/scope"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/calls/skipmembers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/server/change/write"
)

// pageSize keeps a page of the longest records below gRPC's limit.
const pageSize = 500

// Config is what a Service needs. All of it is required.
type Config struct {
	peers.Self
	State  State
	Writes *write.Path
	Logs   *logsearch.Logs
	// TimeOnRecord is that of clock.Service. By a clock that is behind, a revocation would be over when it is made.
	TimeOnRecord func(context.Context) time.Time
	// Enforcers is that of intentions.Service.
	Enforcers func(ctx context.Context, revision uint64) livesvids.Enforcers
	// Sites is downstreams.Service.Enforcement.
	Sites   func(ctx context.Context, index uint64) map[string]*downstreamv1.Enforcement
	Holders *rollout.List
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	Revoke(context.Context, revocation.Record) (revocation.Record, error)
	DeleteRevocation(ctx context.Context, key string) error
}

// Service serves the Revocations API.
type Service struct {
	adminv1.UnsafeRevocationsServer
	cfg      Config
	acmeKeys revokedKeys
}

// New starts nothing.
func New(cfg Config) *Service {
	return &Service{cfg: cfg, acmeKeys: revokedKeys{byID: map[string]keySearch{}}}
}

// find returns the revocation that a name stands for, unless it is deleted or hidden from the caller. A person's
// other names serve only toShow it.
func (s *Service) find(ctx context.Context, name string, toShow bool) (*revocation.Record, error) {
	keys := []string{name}
	if serial, err := revocation.ParseSerial(name); err == nil {
		keys = append(keys, serial.String())
	}
	if person, err := s.personKey(name); err == nil {
		keys = append(keys, person.String())
	}
	if kube, err := revocation.KubeClusterID(s.cfg.TrustDomain, name); err == nil {
		keys = append(keys, kube.String())
	}
	for _, key := range keys { // the cluster's own records come first
		keys = append(keys, revocation.AdoptedKey(s.cfg.TrustDomain, key))
	}
	for _, key := range keys {
		if r, ok := s.cfg.State.Revocation(key); ok && listed(ctx, r) {
			return r, nil
		}
	}
	others := s.underOtherNames(ctx, name)
	if toShow && len(others) == 1 {
		return others[0], nil
	}
	if len(others) > 0 {
		var names []string
		for _, r := range others {
			names = append(names, r.ID)
		}
		return nil, fmt.Errorf("%w: no revocation has the name %.200q. The person may have been revoked as %s. "+
			"Repeat the command with the right SPIFFE ID",
			identity.ErrNotFound, name, strings.Join(names, " and "))
	}
	return nil, fmt.Errorf("%w: revocation of %.200q. To list the revocations, run: `countersign revocation list`",
		identity.ErrNotFound, name)
}

func listed(ctx context.Context, r *revocation.Record) bool {
	set, limited := scope.From(ctx)
	return r.Listed() && (!limited || set.Holds(r.Subject()))
}

// DeleteRevocation lets the covered SVIDs count again, and ends a block.
func (s *Service) DeleteRevocation(ctx context.Context,
	req *adminv1.RevocationRequest) (*adminv1.DeleteRevocationResponse, error) {
	ctx = skipmembers.Begin(ctx, skipmembers.ConnectTime)
	old, err := s.find(ctx, req.Name, false)
	if err != nil {
		return nil, err
	}
	rpc.About(ctx, old.ID)
	if old.Upstream != nil && s.hasUpstreamCluster() {
		return nil, fmt.Errorf("%w: %s was revoked by the upstream cluster. Delete the revocation in the upstream "+
			"cluster. If it is missing there after a restore, create it again and then delete it",
			identity.ErrPrecondition, old.Subject().Key())
	}
	var gaps []string
	if kindOf(old) == ofPerson && req.Name != old.ID {
		if gaps, err = s.checkDeletionByName(ctx, old, req.Name); err != nil {
			return nil, err
		}
	}
	_, warnings, err := write.Commit(ctx, s.cfg.Writes, s.kind(nil), old, nil)
	if err != nil {
		return nil, fmt.Errorf("deleting the revocation: %w", err)
	}
	if len(gaps) > 0 {
		warnings = append(warnings, "this name may now belong to somebody else. Not all logins could be searched: "+
			effects.Some(gaps))
	}
	return &adminv1.DeleteRevocationResponse{Warnings: warnings}, nil
}

// GetRevocation returns a revocation with its report.
func (s *Service) GetRevocation(ctx context.Context, req *adminv1.RevocationRequest) (*adminv1.Revocation, error) {
	ctx = skipmembers.Begin(ctx, skipmembers.ConnectTime)
	r, err := s.find(ctx, req.Name, true)
	if err != nil {
		return nil, err
	}
	out := toWire(r)
	out.Report, out.Warnings = s.report(ctx, r.Subject(), nil, listSiblings)
	return out, nil
}

// ListRevocations lists the revocations by name.
func (s *Service) ListRevocations(ctx context.Context,
	req *adminv1.ListRevocationsRequest) (*adminv1.ListRevocationsResponse, error) {
	type row struct {
		key string
		*revocation.Record
	}
	var rows []row
	for r := range s.cfg.State.Revocations().All() {
		if key := r.Key(); key > req.PageToken && listed(ctx, r) {
			rows = append(rows, row{key, r})
		}
	}
	slices.SortFunc(rows, func(a, b row) int { return strings.Compare(a.key, b.key) })
	out := &adminv1.ListRevocationsResponse{}
	if len(rows) > pageSize {
		rows, out.NextPageToken = rows[:pageSize], rows[pageSize-1].key
	}
	for _, r := range rows {
		out.Revocations = append(out.Revocations, toWire(r.Record))
	}
	return out, nil
}

// The kinds of revocations, as the API names them.
const ofSerial, ofID, ofAgent, ofBan, ofPerson = "serial", "id", "agent", "ban", "person"

const ofKubeCluster = "kube-cluster"

func kindOf(r *revocation.Record) string {
	_, ofKube := r.KubeCluster()
	switch id := idOf(r); {
	case !r.Serial.IsZero():
		return ofSerial
	case ofKube:
		return ofKubeCluster
	case r.Ban:
		return ofBan
	case identity.IsPerson(id):
		return ofPerson
	case identity.RoleOf(id) == identity.RoleAgent:
		return ofAgent
	}
	return ofID
}

// idOf returns the zero ID for a serial number of an unknown holder.
func idOf(r *revocation.Record) spiffeid.ID {
	id, _ := spiffeid.FromString(r.ID)
	return id
}

func toWire(r *revocation.Record) *adminv1.Revocation {
	var blocked time.Time
	if r.BlockUntil.After(r.CreatedAt) {
		blocked = r.BlockUntil
	}
	subject, by := r.Subject(), cmp.Or(r.By, r.Account)
	if r.Upstream != nil {
		by = "the upstream cluster"
	}
	return &adminv1.Revocation{
		Name: r.Key(), Kind: kindOf(subject), SpiffeId: subject.ID, Reason: r.Reason, CreatedBy: by,
		CreatedAt: api.TimeToWire(r.CreatedAt), BlockedUntil: api.TimeToWire(blocked),
		ExpiresAt: api.TimeToWire(r.ExpiresAt), Revision: uint64(r.Revision), FromUpstream: r.Upstream != nil,
	}
}
