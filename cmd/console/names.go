package console

import (
	"cmp"
	"context"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/auditwords"
)

// This file calls rules and agents by the names that people know. Their IDs stay in links and commands.

// maxNamePages bounds the pages of a list that are read to find names. The rest appear by their IDs.
const maxNamePages = 10

// randomID matches the IDs that members choose.
var randomID = regexp.MustCompile(`^[A-Z2-7]{26}$`)

// ruleName returns the name that a rule's author gave it, or else what it says.
func ruleName(r *meshv1.Intention) string {
	if randomID.MatchString(r.GetId()) {
		return ruleText(r)
	}
	return r.GetId()
}

// changedRule returns the random ID of the rule that a record changes, or "". The other subjects are its two ends.
func changedRule(e *adminv1.Event) string {
	isChange := strings.HasPrefix(e.Action, "admin.") && strings.HasSuffix(e.Action, "_intention")
	i := slices.IndexFunc(e.Subjects, randomID.MatchString)
	if !isChange || len(e.Subjects) != 3 || i < 0 {
		return ""
	}
	return e.Subjects[i]
}

// sentence says what a record is about. It calls a rule by the ends in the record, since the rule may be gone, or say
// something else by now.
func sentence(e *adminv1.Event) string {
	id := changedRule(e)
	ends := slices.DeleteFunc(slices.Clone(e.Subjects), func(s string) bool { return s == id })
	if id == "" || len(ends) != 2 {
		return auditwords.OfEvent(e)
	}
	bare := proto.CloneOf(e)
	bare.Subjects = nil
	return auditwords.OfEvent(bare) + " from " + auditwords.Quote(ends[0]) + " to " + auditwords.Quote(ends[1])
}

func agentName(a *adminv1.Agent) string { return cmp.Or(a.Name, words.AgentNode(a), a.Id) }

// nameOf returns the name of the rule or agent that a part has loaded, or "".
func nameOf(data any) string {
	switch x := data.(type) {
	case *meshv1.Intention:
		return ruleName(x)
	case *adminv1.Agent:
		if x != nil {
			return agentName(x)
		}
	}
	return ""
}

// Says returns a decision in words, with the name of its rule.
func (e explanation) Says(d *adminv1.ExplainIntentionResponse_Decision) string {
	text := auditwords.Decision(d)
	for _, r := range e.Answer.Rules {
		if id := r.Intention.GetId(); id == d.GetRule() && id != "" {
			return strings.ReplaceAll(text, "intention "+id, "intention "+auditwords.Quote(ruleName(r.Intention)))
		}
	}
	return text
}

// ruleNames returns the names of rules by ID. One that cannot be read keeps its ID.
func (r request) ruleNames(ctx context.Context, ids []string) map[string]string {
	names := map[string]string{}
	for _, id := range ids[:min(len(ids), pageRows)] {
		if !randomID.MatchString(id) {
			continue
		}
		rule, err := adminv1.NewIntentionsClient(r.conn).GetIntention(ctx, &adminv1.IntentionRequest{Id: id})
		if err == nil {
			names[id] = ruleName(rule)
		}
	}
	return names
}

// agentNames returns the names of the agents among the IDs. One that cannot be found keeps its ID.
func (r request) agentNames(ctx context.Context, ids []string) map[string]string {
	names := map[string]string{}
	wanted := slices.DeleteFunc(slices.Clone(ids), func(id string) bool { return !isAgentID(id) })
	// Only the member at which an agent is connected knows the host name that it reports.
	req := &adminv1.ListRequest{PageSize: 1000, Status: true}
	for page := 0; page < maxNamePages && len(wanted) > 0; page++ {
		res, _ := adminv1.NewAdminClient(r.conn).ListAgents(ctx, req) // the IDs are an answer too
		for _, a := range res.GetAgents() {
			if slices.Contains(wanted, a.Id) {
				names[a.Id] = agentName(a)
				wanted = slices.DeleteFunc(wanted, func(id string) bool { return id == a.Id })
			}
		}
		req.PageToken = res.GetNextPageToken()
		if req.PageToken == "" {
			break
		}
	}
	return names
}

func isAgentID(id string) bool {
	_, path, _ := strings.Cut(withoutScheme(id), "/")
	return strings.HasPrefix(path, "countersign/agent/")
}
