package secretholders

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	memberv1 "countersign.io/countersign/api/member/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/secretcopy"
	"countersign.io/countersign/server/audit/nodenames"
	"countersign.io/countersign/server/calls/rpc"
)

const (
	// handOverTime is how long the report of an ended stream counts beside that of an open one. In an upgrade, the new
	// agent may have run for a while when the old one exits and its programs move over.
	handOverTime = 10 * time.Second
	// holdersBytes is what the reads leave of gRPC's limit for an answer. It holds about 2,500 holders.
	holdersBytes = 384 << 10
	// maxSilent bounds the sentences about agents.
	maxSilent = 20

	// noIdentity names a holder that had lost its identity before its agent started.
	noIdentity = "(no identity)"

	whyAbsent = "is not connected, or has not reported its holders yet. If its machine is gone, evict the agent"
)

var (
	stateOrder = []string{secretcopy.Old, secretcopy.Silent, secretcopy.Unknown, secretcopy.Current}
	placeNames = map[nodev1.HeldSecret_Place]string{
		nodev1.HeldSecret_PLACE_WATCH:       "watch",
		nodev1.HeldSecret_PLACE_ENVIRONMENT: "environment",
		nodev1.HeldSecret_PLACE_FILE:        "file",
	}
)

// judge turns the agents' reports and the recorded reads of one secret into its holders.
type judge struct {
	state  State
	name   string
	secret *secret.Secret // nil: it does not exist
	now    time.Time
	// lostReads says that the reads of a part of the period are gone, as with a member that was removed.
	lostReads bool

	holders []*adminv1.SecretHolder
	silent  []string
	// sidecarLeftAt is the latest disconnection of a silent sidecar. It is zero if there is none.
	sidecarLeftAt time.Time
}

type holdingKey struct {
	id, versionID string
	place         nodev1.HeldSecret_Place
}

// holdings joins reports of one agent. While the agent moves, two members have the same report, so counts do not add.
type holdings map[holdingKey]*nodev1.HeldSecret

// agentView is what all members together know of one agent.
type agentView struct {
	open, remembered holdings
	complete         bool      // an open stream lists everything
	knownUntil       time.Time // when the last stream ended that listed everything
	leftAt           time.Time // when the last stream ended
	whyIncomplete    string
}

func (j *judge) answer(reports map[string][]*memberv1.AgentHoldings, resp *adminv1.ListSecretUsesResponse) {
	reads := map[string][]*adminv1.SecretUse{}
	for _, u := range resp.Uses {
		reads[u.Via] = append(reads[u.Via], u)
	}
	vias := slices.Concat(slices.Collect(maps.Keys(reports)), slices.Collect(maps.Keys(reads)))
	slices.Sort(vias)
	for _, via := range slices.Compact(vias) {
		j.addVia(via, reports[via], reads[via])
	}

	for a := range j.state.AllAgents() {
		if a.Banned {
			continue
		}
		if reports[a.ID] == nil && reads[a.ID] == nil {
			resp.UnheardAgents = true
		}

		// An agent that went down together with its member has left no trace of what it holds.
		if j.lostReads && !slices.ContainsFunc(reports[a.ID], isOpen) {
			j.silent = append(j.silent, "agent "+j.describe(a.ID)+" may have served this secret through a member "+
				"whose audit log is missing, and "+whyAbsent)
		}
	}
	if j.secret != nil {
		resp.NewestVersion = j.secret.Newest().Number
	}
	j.fill(resp)
}

// machine returns the name of an agent, or "". A team may not list agents, but must know where to restart its program.
func (j *judge) machine(via string) string {
	if agent, ok := j.state.Agent(via); ok {
		return nodenames.Listed(agent)
	}
	return ""
}

func (j *judge) describe(via string) string {
	if name := j.machine(via); name != "" {
		return via + " (" + name + ")"
	}
	return via
}

func isOpen(r *memberv1.AgentHoldings) bool { return r.EndedAt == nil }

// addVia adds the holders and readers behind one agent, or one other way to read.
func (j *judge) addVia(via string, reports []*memberv1.AgentHoldings, reads []*adminv1.SecretUse) {
	agent, isAgent := j.state.Agent(via)
	if isAgent && agent.Banned { // it will never report again, so nothing may wait for it
		isAgent, reports = false, nil
	}
	v := j.view(reports)

	listed, missing := map[string]bool{}, false
	for _, h := range v.open {
		j.holders = append(j.holders, j.holder(via, h))
		listed[h.SpiffeId] = true
		if h.VersionId == "" {
			j.silent = append(j.silent, fmt.Sprintf("a program of %q at %s does not report which version it "+
				"has. Restart it with this release's \"countersign-agent exec\"",
				rpc.ShortText(h.SpiffeId), j.describe(via)))
		}
	}
	for key, h := range v.remembered {
		if v.open[key] == nil {
			row := j.holder(via, h)
			row.State = secretcopy.Silent
			j.holders = append(j.holders, row)
			listed[h.SpiffeId], missing = true, true
		}
	}

	// The members forget the reports when they restart. The audit log then still shows where the secret went.
	// A holder does not account for a program of the same ID that read the secret once, and may still be running.
	unknown := map[string]*adminv1.SecretHolder{}
	for _, u := range reads {
		missing = missing || (isAgent && !v.complete && u.Last.AsTime().After(v.knownUntil))
		accountedFor := listed[u.Reader] && !u.Once
		if accountedFor || j.isComparison(u) {
			continue
		}

		row := unknown[u.Reader]
		if row == nil {
			row = &adminv1.SecretHolder{Id: u.Reader, Via: via, State: secretcopy.Unknown}
			unknown[u.Reader], j.holders = row, append(j.holders, row)
		}
		// A later read of the newest version proves nothing, because another process may have made it.
		if u.Once && j.isOld(u) {
			row.Version = max(row.Version, u.Version)
		}
	}

	if !missing && (len(v.open) == 0 || v.complete) {
		return
	}
	switch {
	case isAgent:
		j.silent = append(j.silent, "agent "+j.describe(via)+" has served this secret, and "+v.whyIncomplete)
	case slices.ContainsFunc(reports, isOpen):
		j.silent = append(j.silent, "sidecar "+via+" has served this secret, and "+v.whyIncomplete)
	default:
		j.silent = append(j.silent, "sidecar "+via+" has been disconnected since "+
			v.leftAt.UTC().Format(time.RFC3339)+", and its program may still have this secret")
		j.sidecarLeftAt = times.Later(j.sidecarLeftAt, v.leftAt)
	}
}

// isOld reports whether a use is of another version than the newest. The time counts too, because the numbers begin
// again when a secret is destroyed and stored anew.
func (j *judge) isOld(u *adminv1.SecretUse) bool {
	if j.secret == nil {
		return true
	}
	newest := j.secret.Newest()
	return u.Version != newest.Number || u.First.AsTime().Before(newest.CreatedAt)
}

// isComparison reports whether a use is only the read with which "secret put" compares the version that it replaces.
// A second read of that version may be a script's that runs as the same admin, so it makes the admin a holder.
func (j *judge) isComparison(u *adminv1.SecretUse) bool {
	isAdmin := u.Via == "operator" || u.Via == "admin"
	if !isAdmin || u.Count != 1 || j.secret == nil {
		return false
	}
	return slices.ContainsFunc(j.secret.Versions, func(v secret.Version) bool {
		writer, _, _ := strings.Cut(v.By, " (") // a read does not name the login user: see rpc.Caller.Name
		return v.Number == u.Version+1 && writer == u.Reader
	})
}

func (j *judge) view(reports []*memberv1.AgentHoldings) agentView {
	v := agentView{open: holdings{}, remembered: holdings{}, whyIncomplete: whyAbsent}
	for _, r := range reports {
		whole := !r.Secrets.GetStarting() && !r.Secrets.GetTruncated()
		if r.EndedAt != nil {
			if whole && r.EndedAt.AsTime().After(v.knownUntil) {
				v.knownUntil = r.EndedAt.AsTime()
			}
			continue
		}

		j.join(v.open, r)
		v.complete = v.complete || whole
		v.whyIncomplete = "has just started or reconnected, so some of its programs may not have reported yet"
		if r.Secrets.GetTruncated() {
			v.whyIncomplete = "its workloads hold more secrets than it can report"
		}
	}

	for _, r := range reports {
		if r.EndedAt == nil {
			continue
		}
		ended := r.EndedAt.AsTime()
		v.leftAt = times.Later(v.leftAt, ended)
		superseded := v.complete || ended.Before(v.knownUntil)
		if !superseded || (v.complete && j.now.Sub(ended) < handOverTime) {
			j.join(v.remembered, r)
		}
	}
	return v
}

func (j *judge) join(to holdings, r *memberv1.AgentHoldings) {
	for _, h := range r.Secrets.GetHeld() {
		key := holdingKey{h.SpiffeId, h.VersionId, h.Place}
		if j.isCredible(h) && (to[key] == nil || h.Count > to[key].Count) {
			to[key] = h
		}
	}
}

// isCredible keeps a workload that never had the secret from posing as a holder, and so from holding up a rotation.
// Only readers learn a version's ID, so one that has lost its access since still counts.
func (j *judge) isCredible(h *nodev1.HeldSecret) bool {
	_, known := j.version(h.VersionId)
	if known || h.SpiffeId == "" {
		return known
	}
	return j.state.DecideSecret([]string{h.SpiffeId}, j.name, secret.Read).Allowed
}

// version goes by the ID, because the numbers begin again when a secret is destroyed and stored anew.
func (j *judge) version(id string) (number uint64, known bool) {
	if j.secret == nil {
		return 0, false
	}
	i := slices.IndexFunc(j.secret.Versions, func(v secret.Version) bool { return v.ID == id })
	if i < 0 {
		return 0, false
	}
	return j.secret.Versions[i].Number, true
}

func (j *judge) holder(via string, h *nodev1.HeldSecret) *adminv1.SecretHolder {
	number, known := j.version(h.VersionId)
	row := &adminv1.SecretHolder{
		Id: cmp.Or(rpc.ShortText(h.SpiffeId), noIdentity), Via: via, State: secretcopy.Old,
		Version: cmp.Or(number, h.Version), Place: placeNames[h.Place], Count: h.Count,
	}
	if h.VersionId == "" {
		row.State = secretcopy.Unknown
	} else if known && number == j.secret.Newest().Number {
		row.State = secretcopy.Current
	}
	return row
}

// fill sorts and bounds the lists. Old holders come first, and old readers lead the unknown ones, so a list that is cut
// still shows whether there is one.
func (j *judge) fill(resp *adminv1.ListSecretUsesResponse) {
	slices.SortFunc(j.holders, func(a, b *adminv1.SecretHolder) int {
		return cmp.Or(cmp.Compare(slices.Index(stateOrder, a.State), slices.Index(stateOrder, b.State)),
			cmp.Compare(min(b.Version, 1), min(a.Version, 1)), cmp.Compare(a.Id, b.Id),
			cmp.Compare(a.Via, b.Via), cmp.Compare(a.Version, b.Version),
			cmp.Compare(a.Place, b.Place))
	})
	size := 0
	for i, h := range j.holders {
		h.Machine = j.machine(h.Via)
		size += proto.Size(h)
		if size > holdersBytes {
			resp.Gaps = append(resp.Gaps, fmt.Sprintf("only %d of %d holders are listed, those with an old version "+
				"first", i, len(j.holders)))
			break
		}
		resp.Holders = append(resp.Holders, h)
	}

	slices.Sort(j.silent)
	resp.Silent = append(resp.Silent, j.silent[:min(len(j.silent), maxSilent)]...)
	if more := len(j.silent) - maxSilent; more > 0 {
		resp.Silent = append(resp.Silent,
			prose.Count(more, "more agent or program does", "more agents or programs do")+" not report")
	}
	if !j.sidecarLeftAt.IsZero() {
		resp.Silent = append(resp.Silent, shorterPeriod(j.name, j.now.Sub(j.sidecarLeftAt)))
	}
}
