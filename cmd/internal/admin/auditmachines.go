package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
)

// maxFormerAgents limits the warnings for a machine that was rebuilt many times.
const maxFormerAgents = 5

// machineSearch finds out what a search by a machine's name has missed. Members translate a name only into the IDs of
// registered agents, so the search lacks what an evicted agent did, even if it finds the records of its successor.
type machineSearch struct {
	conn  grpc.ClientConnInterface
	local bool // only one member's log is read
}

// doubts returns warnings for a query that has ended. A question to the member that fails gives no warning. A role in a
// scope lists only its own agents, so a name that it does not find may be another team's.
func (s machineSearch) doubts(ctx context.Context, q *adminv1.AuditQuery, found bool) (warnings []string) {
	if found && q.Tail > 0 { // a look at the newest records must not read the whole log
		return nil
	}
	for _, f := range []struct {
		flag, text string
		alone      *adminv1.AuditQuery
	}{
		{"--who", q.Who, &adminv1.AuditQuery{Who: q.Who, Tail: 1}},
		{"--on", q.Subject, &adminv1.AuditQuery{Subject: q.Subject, Tail: 1}},
	} {
		var ids []string
		if identity.CheckAgentName(f.text) == nil {
			ids = s.idsOnRecord(ctx, q, f.text)
		} else if ownPart(f.text) == "" {
			continue
		}
		if found && len(ids) == 0 {
			continue
		}

		agents, err := allAgents(ctx, s.conn, false)
		if err != nil {
			continue
		}
		registered := false
		for _, g := range agents {
			ids = slices.DeleteFunc(ids, func(id string) bool { return id == g.Id })
			registered = registered || g.Name == f.text || g.Id == f.text
		}

		if len(ids) > 0 {
			warnings = append(warnings, formerAgentWarnings(f.flag, f.text, ids)...)
		} else if !found && !registered && s.matchesNothing(ctx, f.alone) {
			warnings = append(warnings, fmt.Sprintf("%s %.200q matches no registered agent and no record that you "+
				"may see. If the node was evicted, search by its agent ID. To list the evictions, run: `countersign "+
				"audit query --action admin.evict_agent,agent.forget`", f.flag, f.text))
		}
	}
	return warnings
}

// doubtsBeforeFollowing returns the warnings for a query that will not end. It gives up soon, because the user is
// waiting for new records.
func (s machineSearch) doubtsBeforeFollowing(ctx context.Context, q *adminv1.AuditQuery) []string {
	if q.Who+q.Subject == "" {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second)
	defer cancel()

	past := &adminv1.AuditQuery{Who: q.Who, Subject: q.Subject, Tail: 1}
	return s.doubts(ctx, past, !s.matchesNothing(ctx, past))
}

// idsOnRecord returns the agents that have had a name, the latest first. An agent that acted in the period of the query
// was removed after its start, so older records need not be read.
func (s machineSearch) idsOnRecord(ctx context.Context, q *adminv1.AuditQuery, name string) (ids []string) {
	// A stored log may have a name only in the record of the join token, which may never have been used.
	invited := map[string]bool{}
	_ = s.each(ctx, &adminv1.AuditQuery{
		Since: q.Since, Subject: name, Outcome: string(audit.OK),
		Actions: []string{string(audit.AttestNode), string(audit.ForgetAgent), "admin.evict_agent", createToken},
	}, func(r *audit.Record) {
		if r.Details.Get("agent_name") != name && !slices.Contains(r.Subjects, name) {
			return
		}
		for _, id := range r.Subjects {
			if ownPart(id) == "" {
				continue
			}
			if _, seen := invited[id]; !seen {
				ids = append(ids, id)
			}
			invited[id] = r.Action == createToken
		}
	})

	slices.Reverse(ids)
	return slices.DeleteFunc(ids, func(id string) bool {
		return invited[id] && s.matchesNothing(ctx, &adminv1.AuditQuery{Since: q.Since, Who: id, Tail: 1})
	})
}

const createToken = "admin.create_token"

func (s machineSearch) matchesNothing(ctx context.Context, q *adminv1.AuditQuery) bool {
	found := false
	err := s.each(ctx, q, func(*audit.Record) { found = true })
	return err == nil && !found
}

func (s machineSearch) each(ctx context.Context, q *adminv1.AuditQuery, take func(*audit.Record)) error {
	parse := func(lines []string) error {
		for _, line := range lines {
			if r, err := audit.Parse([]byte(line)); err == nil {
				take(r)
			}
		}
		return nil
	}
	if s.local {
		return ownRecords(ctx, s.conn, q, func(m *adminv1.AuditRecords) error { return parse(m.Lines) })
	}

	stream, err := adminv1.NewAuditClient(s.conn).QueryCluster(ctx, q)
	if err != nil {
		return err
	}
	return eachMessage(stream, func(m *adminv1.ClusterRecords) error { return parse(m.Lines) })
}

func formerAgentWarnings(flag, name string, ids []string) (warnings []string) {
	for _, id := range ids[:min(len(ids), maxFormerAgents)] {
		warnings = append(warnings, fmt.Sprintf("an agent named %q is no longer registered, so the name does not find "+
			"all its records. Repeat the search with %s %s", name, flag, shellword.Quote(id)))
	}
	if len(ids) > maxFormerAgents {
		warnings = append(warnings, "more agents have had this name. To see their IDs, run: `countersign audit query "+
			"--action agent.attest,admin.evict_agent --on "+shellword.Quote(name)+"`")
	}
	return warnings
}
