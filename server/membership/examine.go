package membership

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/checkup"
	"countersign.io/countersign/server/peers"
)

const (
	// diskWarn is the part of a member's disk that should be free.
	diskWarn = 0.1
	// oldBackups is how many intervals old the newest scheduled backup may be.
	oldBackups = 2
)

// ExamineMembers checks each member's health, the leader, and how many failures the cluster survives.
func (s *Service) ExamineMembers(_ context.Context, x *checkup.Report) {
	if x.HealthErr != nil {
		x.Add(checkup.Error, "cluster", "the members cannot be asked: "+x.HealthErr.Error(),
			"see countersign cluster status")
		return
	}
	agreed, leader, voters, up := agreedIndex(x.Healths), false, 0, 0
	cutOff := !reachesMajority(x.Healths)
	for _, h := range x.Healths {
		leader = leader || h.Leader
		if h.Voter {
			voters++
			if h.CanCommit() {
				up++
			}
		}
		lag := agreed - min(agreed, h.Applied)
		if !h.Reachable {
			lag = 0
		}
		if why := unhealthy(h, x.Infos[h.ID], lag); why != "" {
			severity := checkup.Error
			if h.Reachable && !h.Voter {
				severity = checkup.Notice
			}
			todo := "see its log and countersign cluster status"
			if !h.Reachable && !cutOff { // one that answers is not lost, and a member that is cut off cannot tell
				todo += "; only if it is lost for good, run countersign cluster remove " + h.ID
			}
			x.Add(severity, "member "+h.ID, why, todo)
		}
	}
	switch {
	case !leader && cutOff:
		x.Add(checkup.Error, "cluster",
			"no member leads, as far as this one can tell, which reaches no majority: nothing can be changed here, "+
				"and it issues only until max_staleness",
			"ask the other members, which may work without it, and start those that are down; "+
				"only if a majority is lost for good, see countersign cluster recover --help")
	case !leader:
		x.Add(checkup.Error, "cluster",
			"no member leads: nothing can be changed, and issuance ends after max_staleness",
			"a majority answers: if this lasts, see their logs, and make sure that each can connect to the others; "+
				"only if most have lost their data, see countersign cluster recover --help")
	case voters == 1:
		x.Add(checkup.Notice, "cluster", "there is one member: if it is down, nothing is issued",
			"let two more join: "+s.joinBy())
		if !s.cfg.Home.Forms() {
			x.Command(s.joinBy())
		}
	case voters%2 == 0:
		x.Add(checkup.Notice, "cluster", fmt.Sprintf("%d members tolerate no more failures than %d would",
			voters, voters-1),
			"let one more join, or remove one")
	case up-peers.Quorum(voters) == 0:
		x.Add(checkup.Warning, "cluster",
			"no further member may fail: the cluster would lose its majority, and accept no changes",
			"start or repair the members that are named")
	}
}

func reachesMajority(all []peers.MemberHealth) bool {
	voters, reached := 0, 0
	for _, h := range all {
		if h.Voter {
			if voters++; h.Reachable {
				reached++
			}
		}
	}
	return reached >= peers.Quorum(voters)
}

// joinBy tells an operator how to add members.
func (s *Service) joinBy() string {
	if s.cfg.Home.Forms() {
		return "raise the StatefulSet's replicas (chart: members.replicas), if there are nodes for them"
	}
	return "countersign token create --server"
}

// ExamineVersions checks that all members run one version and that the cluster has its level.
func (s *Service) ExamineVersions(_ context.Context, x *checkup.Report) {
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
		x.Add(checkup.Warning, "cluster", "members run different versions: "+strings.Join(all, "; "),
			"upgrade all to the newest, one at a time (docs/UPGRADING.md)")
	}
	s.examineLevel(x)
}

// ExamineDisks checks the members' free disk space.
func (s *Service) ExamineDisks(_ context.Context, x *checkup.Report) {
	for id, info := range x.Infos {
		if info.DiskTotal > 0 && float64(info.DiskFree) < diskWarn*float64(info.DiskTotal) {
			x.Add(checkup.Warning, "member "+id,
				fmt.Sprintf("its disk has %d%% free (%d MiB)", info.DiskFree*100/info.DiskTotal, info.DiskFree>>20),
				"free some space: a member with a full disk cannot write its audit log, and stops issuing")
		}
	}
}

// pendingTooLong is the age from which a data key that is not active yet is reported.
const pendingTooLong = 10 * time.Minute

// ExamineSeal checks the data keys and that every member could open its keyring again.
func (s *Service) ExamineSeal(_ context.Context, x *checkup.Report) {
	c := &s.cfg.Sealing
	trouble := map[string]string{s.cfg.MemberID: strings.Join(s.SealTroubles(), "; ")}
	for id, info := range x.Infos {
		if id != s.cfg.MemberID { // this member's own text is more complete
			trouble[id] = info.KEKTrouble
		}
	}
	for id, what := range trouble {
		if what != "" {
			x.Add(checkup.Warning, "member "+id, what,
				"fix this before that member restarts, and leave its data folder as it is (docs/SEALING.md)")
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
			x.Add(checkup.Warning, "cluster", fmt.Sprintf("%d keys are sealed under an old data key", old),
				"countersign seal rewrap")
			x.Command("countersign seal rewrap")
		}
	}
	for _, t := range s.cfg.State.SealTerms() {
		if age := x.Now.Sub(t.CreatedAt); t.State == identity.SealPending && age > pendingTooLong {
			x.Add(checkup.Warning, "data key "+strconv.FormatUint(uint64(t.Number), 10),
				fmt.Sprintf("it is not active yet after %v, because some members lack it; only %s have it",
					age.Round(time.Minute), strings.Join(t.Holders, ", ")),
				"start the other members, or remove those that are lost for good; countersign seal status names them. "+
					"If such a member is running, its log says why it has not fetched the key")
		}
	}
	if n := len(s.cfg.State.SealTerms()); n > keepTerms+1 {
		x.Add(checkup.Warning, "cluster",
			fmt.Sprintf("there are %d data keys: the old ones cannot be dropped while a member is away", n),
			"start every member, or remove those that are lost for good; countersign seal drop then says what else "+
				"is in the way")
	}
	for _, m := range s.sealReportsOf(x.Healths, x.HealthErr) {
		if m.Problem == "" && ok && !slices.Contains(m.Terms, active.Number) {
			x.Add(checkup.Error, "member "+m.Id, fmt.Sprintf("it does not have data key %d, which is active",
				active.Number), "see its log for why it has not fetched the key")
		}
	}
}

// ExamineKEKs checks where the key-encryption keys are. A file gives no protection against someone who has the disk.
func (s *Service) ExamineKEKs(_ context.Context, x *checkup.Report) {
	for id, info := range x.Infos {
		if strings.HasPrefix(info.KEK, "file:") {
			x.Add(checkup.Notice, "member "+id,
				"its key-encryption key is a file on its machine ("+info.KEK+"): if the data is on the same disk, "+
					"whoever gets the disk can decrypt it",
				"name an HSM, a KMS, or Vault in seal.key, or put the file on another disk (docs/SEALING.md)")
		}
	}
}

// ExamineBackups checks that scheduled backups exist and are recent.
func (s *Service) ExamineBackups(_ context.Context, x *checkup.Report) {
	some := false
	for id, info := range x.Infos {
		if info.BackupEvery <= 0 {
			continue
		}
		some = true
		every := time.Duration(info.BackupEvery) * time.Second
		switch age := x.Now.Sub(info.BackupAt); {
		case info.BackupAt.IsZero() && x.Now.Sub(info.StartedAt) > oldBackups*every:
			x.Add(checkup.Error, "member "+id,
				"it has made no backup, although it should make one every "+every.String(),
				"see its log, and countersign status there")
		case !info.BackupAt.IsZero() && age > oldBackups*every+time.Minute:
			x.Add(checkup.Error, "member "+id,
				fmt.Sprintf("its newest backup is %v old, and it should make one every %v",
					age.Round(time.Second), every), "see its log, and countersign status there")
		}
	}
	if !some && len(x.Infos) > 0 {
		x.Add(checkup.Notice, "cluster", "no member makes backups by itself", "set backup.dir on one or more "+
			"members, or call countersign backup save FILE from a timer (then --ignore backups)")
		x.Command("countersign backup save ca.backup")
	}
}

// ExamineAdmins checks that all members configure the same admins, because each uses its own list.
func (s *Service) ExamineAdmins(_ context.Context, x *checkup.Report) {
	own, ok := x.Infos[s.cfg.MemberID]
	if !ok {
		return
	}
	for id, info := range x.Infos {
		if info.Admins != own.Admins && info.Level >= own.Level {
			x.Add(checkup.Warning, "member "+id, "admin.ids of its configuration differ from those of "+s.cfg.MemberID,
				"set the same admin.ids on every member: one that does not know an admin may issue that ID to others")
		}
	}
}

// ExamineStaleness checks that all members have the same max_staleness. Irreversible steps, such as the start of an
// admin's power, wait for the longest known value.
func (s *Service) ExamineStaleness(_ context.Context, x *checkup.Report) {
	own, ok := x.Infos[s.cfg.MemberID]
	if !ok || own.MaxStaleness == 0 {
		return
	}
	for id, info := range x.Infos {
		if info.MaxStaleness != 0 && info.MaxStaleness != own.MaxStaleness {
			x.Add(checkup.Warning, "member "+id, fmt.Sprintf("max_staleness of its configuration is %v, and %v on %s",
				time.Duration(info.MaxStaleness)*time.Second, time.Duration(own.MaxStaleness)*time.Second,
				s.cfg.MemberID),
				"set the same max_staleness on every member: the others rely on it to know when a member that is cut "+
					"off stops issuing")
		}
	}
}
