package membership

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/typed"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/store/featurelevel"
)

const (
	// diskWarn is the part of a member's disk that should be free.
	diskWarn = 0.1
	// oldBackups is how many intervals old the newest scheduled backup may be.
	oldBackups = 2
)

// ExamineMembers checks each member's health, the leader, and how many failures the cluster survives.
func (s *Service) ExamineMembers(_ context.Context, x *checks.Report) {
	if x.HealthErr != nil {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Cluster(),
			Problem:  "cannot get the status of the members: " + x.HealthErr.Error(),
			Remedy:   "for details, run: `countersign cluster status`",
		})
		return
	}
	agreed, leader, voters, up := agreedIndex(x.Healths), false, 0, 0
	cutOff := !reachesMajority(x.Healths)
	var ofDown finding.Cause
	for _, h := range x.Healths {
		leader = leader || h.Leader
		if h.Voter {
			voters++
			if h.CanCommit() {
				up++
			} else {
				ofDown = finding.EffectOf(finding.MemberDown(h.ID))
			}
		}
		lag := agreed - min(agreed, h.Applied)
		if !h.Reachable {
			lag = 0
		}
		if why := unhealthy(h, x.Infos[h.ID], lag); why != "" {
			severity := checks.Error
			if h.Reachable && !h.Voter {
				severity = checks.Notice
			}
			todo := "check the member's log and \"countersign cluster status\""
			if !h.Reachable && !cutOff { // one that answers is not lost, and a member that is cut off cannot tell
				todo += ". Only if the member is permanently lost, remove it: `countersign cluster remove " +
					shellword.Quote(h.ID) + "`"
			}
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  place.Member(h.ID),
				Problem:  why,
				Remedy:   todo,
				Cause:    s.causeOfUnhealthy(h, x.Infos),
			})
		}
	}
	switch {
	case !leader && cutOff:
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Cluster(),
			Problem: "this member cannot reach a leader or a majority of the members. It accepts no changes, and " +
				"stops issuing SVIDs after max_staleness",
			Remedy: "run this check on the other members, which may still have a quorum, and start those that are " +
				"down. Only if a majority is permanently lost, see \"countersign cluster recover --help\"",
			Cause: finding.OriginOf(finding.NoLeader),
		})
	case !leader:
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Cluster(),
			Problem:  "the cluster has no leader. It accepts no changes, and stops issuing SVIDs after max_staleness",
			Remedy: "a majority of the members is reachable, so they should elect a leader. If they do not, check " +
				"their logs and that they can connect to each other. Only if most have lost their data, see " +
				"\"countersign cluster recover --help\"",
			Cause: finding.OriginOf(finding.NoLeader),
		})
	case voters == 1:
		command := "countersign token create --server"
		if s.cfg.Home.Forms() {
			command = ""
		}
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem:  "the cluster has only one voting member, so no SVIDs can be issued while that member is down",
			Remedy:   "add two more members. " + s.joinBy(),
			Command:  command,
		})
	case voters%2 == 0:
		x.Put(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem: fmt.Sprintf("the cluster has an even number of voters, and %d members tolerate no more failures "+
				"than %d would", voters, voters-1),
			Remedy: "add or remove one member",
		})
	case up-peers.Quorum(voters) == 0:
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Cluster(),
			Problem:  "if one more member fails, the cluster will lose its quorum and accept no changes",
			Remedy:   "start or repair the unhealthy members",
			Cause:    ofDown,
		})
	}
}

// causeOfUnhealthy returns the cause of the finding about a member's health.
func (s *Service) causeOfUnhealthy(h peers.MemberHealth, infos map[string]peers.MemberInfo) finding.Cause {
	const leaderMissed = 5 * time.Second // below maxSilence, because a member can fall behind or stop issuing sooner

	info, known := infos[h.ID]
	switch {
	case h.Reachable && !h.Voter: // it is still joining, which is only a notice
	case h.Voter && !h.CanCommit():
		return finding.OriginOf(finding.MemberDown(h.ID))
	case !known, !h.CanCommit(), info.Disputed != "": // a separate problem
	case !info.Issuing && h.LastContact <= s.cfg.MaxStaleness:
		return finding.EffectOf(finding.NotIssuing(h.ID))
	case h.Impaired == "" && h.LastContact > leaderMissed:
		return finding.EffectOf(finding.NoLeader)
	}
	return finding.Cause{}
}

func reachesMajority(all []peers.MemberHealth) bool {
	voters, reached := 0, 0
	for _, h := range all {
		if h.Voter {
			voters++
			if h.Reachable {
				reached++
			}
		}
	}
	return reached >= peers.Quorum(voters)
}

// joinBy tells an operator how to add members.
func (s *Service) joinBy() string {
	if s.cfg.Home.Forms() {
		return "Raise the StatefulSet's replicas (chart value members.replicas), if you have enough nodes"
	}
	return "Each needs its own join token"
}

// ExamineVersions checks that all members run one version and that the cluster has its level.
func (s *Service) ExamineVersions(_ context.Context, x *checks.Report) {
	by := map[string][]string{}
	for id, info := range x.Infos {
		by[info.Version] = append(by[info.Version], id)
	}
	if len(by) > 1 {
		var all []string
		for v, ids := range by {
			slices.Sort(ids)
			all = append(all, v+" on "+strings.Join(ids, ", "))
		}
		slices.Sort(all)
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Cluster(),
			Problem:  "members run different versions: " + strings.Join(all, "; "),
			Remedy:   "upgrade all members to the newest version, one at a time (see docs/operate/upgrade.md)",
		})
		examineUnsupported(x)
	}
	s.examineLevel(x)
}

// examineUnsupported names the members that are too old to run beside this release. They keep the cluster below
// the level from which this release serves.
func examineUnsupported(x *checks.Report) {
	for _, id := range slices.Sorted(maps.Keys(x.Infos)) {
		if x.Infos[id].Level < featurelevel.Oldest {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Member(id),
				Problem:  "the member is too old to run beside this release, which works only with the one before it",
				Remedy:   "upgrade this member now, before you change or rotate anything",
			})
		}
	}
}

// ExamineDisks checks the members' free disk space.
func (s *Service) ExamineDisks(_ context.Context, x *checks.Report) {
	for id, info := range x.Infos {
		if info.DiskTotal > 0 && float64(info.DiskFree) < diskWarn*float64(info.DiskTotal) {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(id),
				Problem: fmt.Sprintf("the member's disk has only %d%% free (%d MiB)",
					info.DiskFree*100/info.DiskTotal, info.DiskFree>>20),
				Remedy: "free some disk space. A member with a full disk cannot write its audit log, and stops " +
					"issuing SVIDs",
			})
		}
	}
}

// pendingTooLong is the age from which a data key that is not active yet is reported.
const pendingTooLong = 10 * time.Minute

// ExamineSeal checks the data keys and that every member could open its keyring again.
func (s *Service) ExamineSeal(_ context.Context, x *checks.Report) {
	c := &s.cfg.Sealing
	trouble := map[string]string{s.cfg.MemberID: strings.Join(s.SealTroubles(), "; ")}
	for id, info := range x.Infos {
		if id != s.cfg.MemberID { // this member's own text is more complete
			trouble[id] = info.KEKTrouble
		}
	}
	for id, what := range trouble {
		if what != "" {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(id),
				Problem:  what,
				Remedy: "fix this before the member restarts, and do not change its data directory (see " +
					"docs/operate/sealing.md)",
			})
		}
	}
	if !c.enabled() {
		return
	}
	active, ok := s.activeTerm()
	if ok {
		under, _, _ := s.countSealed() // it fails only while the member stops
		var old uint64
		for n, count := range under {
			if n != active.Number {
				old += count
			}
		}
		if old > 0 {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Cluster(),
				Problem: fmt.Sprintf("%s still encrypted with an old data key",
					prose.Count(old, "key is", "keys are")),
				Remedy:  "re-encrypt everything with the active data key",
				Command: "countersign seal rewrap",
			})
		}
	}
	for _, t := range s.cfg.State.SealTerms() {
		if age := x.Now.Sub(t.CreatedAt); t.State == identity.SealPending && age > pendingTooLong {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.General("data key " + strconv.FormatUint(uint64(t.Number), 10)),
				Problem: fmt.Sprintf("the new data key is still not active after %s, because some members do not "+
					"have it (received by: %s)", prose.Duration(age), strings.Join(t.Holders, ", ")),
				Remedy: "start the members that lack the key, or remove them if they are permanently lost. " +
					"If such a member is running, its log says why it has not fetched the key. To list them, run: " +
					"`countersign seal status`",
			})
		}
	}
	if n := len(s.cfg.State.SealTerms()); n > keepTerms+1 {
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Cluster(),
			Problem: fmt.Sprintf("%d data keys have accumulated. Old keys cannot be dropped while a member is "+
				"unreachable", n),
			Remedy: "start every member, or remove those that are permanently lost. \"countersign seal drop\" then " +
				"drops the old keys, or explains why it cannot",
		})
	}
	for _, m := range s.sealReportsOf(x.Healths, x.HealthErr) {
		if m.Problem == "" && ok && !slices.Contains(m.Terms, active.Number) {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Member(m.Id),
				Problem:  fmt.Sprintf("the member does not have the active data key (number %d)", active.Number),
				Remedy:   "check the member's log to see why it has not fetched the key",
			})
		}
	}
}

// ExamineKEKs checks where the seal keys are. A file gives no protection against someone who has the disk.
func (s *Service) ExamineKEKs(_ context.Context, x *checks.Report) {
	for id, info := range x.Infos {
		if strings.HasPrefix(info.KEK, "file:") {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.Member(id),
				Problem: "the member's seal key is a local file. If the data is on the same disk, anyone " +
					"who obtains the disk can decrypt it",
				Remedy: "put the file on another disk and point seal.key at it, or set seal.key to a key in an " +
					"HSM, a KMS or Vault and list the current key in seal.old_keys (see docs/operate/sealing.md)",
				Cause: finding.OriginOf(finding.KeyFile),
			})
		}
	}
}

// ExamineBackups checks that scheduled backups exist and are recent.
func (s *Service) ExamineBackups(_ context.Context, x *checks.Report) {
	some := false
	for id, info := range x.Infos {
		if info.BackupEvery <= 0 {
			continue
		}
		some = true
		every := time.Duration(info.BackupEvery) * time.Second
		switch age := x.Now.Sub(info.BackupAt); {
		case info.BackupAt.IsZero() && x.Now.Sub(info.StartedAt) > oldBackups*every:
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Member(id),
				Problem:  "the member has made no backup, although one is scheduled every " + every.String(),
				Remedy:   "check the member's log, and run \"countersign status\" on that member",
			})
		case !info.BackupAt.IsZero() && age > oldBackups*every+time.Minute:
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  place.Member(id),
				Problem: fmt.Sprintf("the member's newest backup is %s old, although one is scheduled every %v",
					prose.Duration(age), every),
				Remedy: "check the member's log, and run \"countersign status\" on that member",
			})
		}
	}
	if !some && len(x.Infos) > 0 {
		x.PutNeedingBackup(finding.Finding{
			Severity: checks.Notice,
			Subject:  place.Cluster(),
			Problem:  "no member has scheduled backups",
			Remedy: "set backup.dir on one or more members. If you save backups from your own scheduled job " +
				"instead, hide this notice with --ignore backups",
			Command: "countersign backup save ca.backup",
		})
	}
}

// ExamineAdmins checks that all members configure the same admins, because each uses its own list.
func (s *Service) ExamineAdmins(_ context.Context, x *checks.Report) {
	own, ok := x.Infos[s.cfg.MemberID]
	if !ok {
		return
	}
	for id, info := range x.Infos {
		if info.Admins != own.Admins && info.Level >= own.Level {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(id),
				Problem:  "admin.ids differs between this member and " + s.cfg.MemberID,
				Remedy: "set the same admin.ids on every member. A member that does not list an admin's SPIFFE ID " +
					"may issue that ID to others",
			})
		}
	}
}

// ExamineStaleness checks that all members have the same max_staleness. Irreversible steps, such as the start of an
// admin's power, wait for the longest known value.
func (s *Service) ExamineStaleness(_ context.Context, x *checks.Report) {
	own, ok := x.Infos[s.cfg.MemberID]
	if !ok || own.MaxStaleness == 0 {
		return
	}
	for id, info := range x.Infos {
		// If both have the default, the cause is x509_ttl, which the check "settings" reports.
		explained := stalenessFollowsLifetime(own) && stalenessFollowsLifetime(info)
		if info.MaxStaleness != 0 && info.MaxStaleness != own.MaxStaleness && !explained {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  place.Member(id),
				Problem: fmt.Sprintf("max_staleness is %v on this member, but %v on %s",
					time.Duration(info.MaxStaleness)*time.Second, time.Duration(own.MaxStaleness)*time.Second,
					s.cfg.MemberID),
				Remedy: "set the same max_staleness on every member. Its default is x509_ttl, so first make sure " +
					"that x509_ttl is the same. Members rely on max_staleness to know when a disconnected member " +
					"has stopped issuing",
			})
		}
	}
}

// stalenessFollowsLifetime reports whether a member's max_staleness is known to equal its x509_ttl.
func stalenessFollowsLifetime(info peers.MemberInfo) bool {
	return info.Settings["x509_ttl"] == typed.Format(time.Duration(info.MaxStaleness)*time.Second)
}
