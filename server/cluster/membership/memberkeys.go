package membership

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/peers"
)

const keyRecorded = "registered a member's persistent key"

// registerMember puts a member that was admitted just now on the list, with its lasting key.
func (s *Service) registerMember(ctx context.Context, m identity.Member) error {
	if len(m.Key) == 0 {
		m.Key = nil
		if err := s.cfg.State.PutMember(ctx, m); err != nil {
			s.cfg.Log.Warn("cannot announce a new member to the agents yet; the leader will do so later",
				"member", m.ID, "error", err)
		}
		return nil
	}
	err := s.cfg.State.AdmitMember(ctx, m, s.cfg.Now())
	if err == nil {
		s.cfg.Log.Info(keyRecorded, "member", m.ID)
		return nil
	}
	for _, old := range s.cfg.State.Members() {
		// the leader would not replace the old key
		if old.ID == m.ID && len(old.Key) > 0 && !bytes.Equal(old.Key, m.Key) {
			return fmt.Errorf("cannot replace the earlier member with the same name (%w). Remove that member, then "+
				"join again (a machine needs a new token). To remove it, run: `countersign cluster remove %s`",
				err, m.ID)
		}
	}
	s.cfg.Log.Warn("cannot register a new member's key yet; the join continues, and the leader will register the key "+
		"later",
		"member", m.ID, "error", err)
	return nil
}

// RecordMemberKeys stores the lasting keys of members that were admitted before level 3. Each member reports its own
// key over an authenticated connection.
func (s *Service) RecordMemberKeys(ctx context.Context) error {
	if own, lost := s.lostKey(); lost && s.cfg.Clock.Alone() { // there is no other member to deceive
		own.Key = s.cfg.Key
		if err := s.cfg.State.AdmitMember(ctx, own, s.cfg.Now()); err != nil {
			return fmt.Errorf("this member: %w", err)
		}
		s.cfg.Log.Info(keyRecorded, "member", own.ID)
	}
	lacks := slices.DeleteFunc(s.cfg.State.Members(), func(m identity.Member) bool { return len(m.Key) > 0 })
	if len(lacks) == 0 {
		return nil
	}
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return err
	}
	for _, h := range all {
		info, err := peers.ParseMemberInfo(h.Info)
		i := slices.IndexFunc(lacks, func(m identity.Member) bool { return m.ID == h.ID })
		if err != nil || !h.Reachable || len(info.Key) == 0 || i < 0 {
			continue // the next round tries again
		}
		m := lacks[i]
		m.Key = info.Key
		if err := s.cfg.State.PutMember(ctx, m); err != nil {
			return fmt.Errorf("member %s: %w", m.ID, err)
		}
		s.cfg.Log.Info(keyRecorded, "member", m.ID)
	}
	return nil
}

// lostKey reports whether this member has another lasting key than the one on record.
func (s *Service) lostKey() (own identity.Member, lost bool) {
	for _, m := range s.cfg.State.Members() {
		if m.ID == s.cfg.MemberID {
			return m, len(m.Key) > 0 && len(s.cfg.Key) > 0 && !bytes.Equal(m.Key, s.cfg.Key)
		}
	}
	return identity.Member{}, false
}

// RejoinSteps tells an operator how to readmit this member if the others reject its certificate. Restarting a pod is
// not enough, because such a member may never learn that it was removed.
func RejoinSteps(self string) string {
	return fmt.Sprintf("Run \"countersign cluster remove %s\" on another member. On a machine, then empty data_dir "+
		"here and join with a new token. On Kubernetes, then delete this pod's PersistentVolumeClaim, and after "+
		"that the pod", self)
}

// KeyTrouble tells an operator what to do if this member has lost its lasting key.
func (s *Service) KeyTrouble() []string {
	own, lost := s.lostKey()
	if !lost {
		return nil
	}
	return []string{
		"this member has lost its persistent key (member.key), and the other members do not recognize its new key. " +
			RejoinSteps(own.ID),
	}
}
