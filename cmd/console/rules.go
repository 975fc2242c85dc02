package console

import (
	"cmp"
	"context"
	"fmt"
	"html/template"
	"strconv"
	"strings"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/identity"
)

func loadRules(ctx context.Context, r request) (any, error) {
	req := &adminv1.ListIntentionsRequest{
		From: r.field("from"), To: r.field("to"), PageSize: pageRows, PageToken: r.field("after"),
	}
	res, err := adminv1.NewIntentionsClient(r.conn).ListIntentions(ctx, req)
	return listing[*meshv1.Intention]{
		Rows: res.GetIntentions(), Pager: r.pager("rules", "after", res.GetNextPageToken()),
		Filtered: req.From != "" || req.To != "",
	}, err
}

// ruleText writes a rule as one phrase, such as "allow GET /orders from /web to /api on port 80". It names trust
// domains only if they differ.
func ruleText(w *meshv1.Intention) string {
	rule := api.IntentionFromWire(w)
	var requests, ports []string
	for _, m := range rule.HTTP {
		requests = append(requests, m.String())
	}
	for _, port := range rule.Ports {
		ports = append(ports, strconv.Itoa(int(port)))
	}
	from, to := withoutScheme(string(rule.From)), withoutScheme(string(rule.To))
	if domain, _, _ := strings.Cut(from, "/"); strings.HasPrefix(to, domain+"/") && from != domain {
		from, to = from[len(domain):], to[len(domain):]
	}
	text := fmt.Sprintf("%s %s from %s to %s", rule.Action, cmp.Or(strings.Join(requests, ", "), "all calls"), from, to)
	if len(ports) > 0 {
		text += " on port " + strings.Join(ports, ", ")
	}
	if rule.Shadow {
		text += " (shadow)"
	}
	return text
}

func withoutScheme(name string) string { return strings.TrimPrefix(name, "spiffe://") }

// An explanation is the member's answer about one call. Answer is nil if the form does not describe one.
type explanation struct {
	Answer *adminv1.ExplainIntentionResponse
	// Ask is the same question as a command, and Allow makes a rule for exactly this call.
	Ask, Allow template.HTML
}

// Denial returns the ID of the deny rule that decides the call, if one does.
func (e explanation) Denial() string {
	for _, r := range e.Answer.Rules {
		rule := r.Intention
		if rule.GetId() == e.Answer.Decision.GetRule() && rule.GetAction() == string(identity.Deny) {
			return rule.Id
		}
	}
	return ""
}

func loadVerdict(ctx context.Context, r request) (any, error) {
	req := &adminv1.ExplainIntentionRequest{
		From: r.field("from"), To: r.field("to"), Method: strings.ToUpper(r.field("method")), Path: r.field("path"),
	}
	if !exactID(req.From) || !exactID(req.To) {
		return explanation{}, nil
	}
	ask := []string{"--from", req.From, "--to", req.To}
	if text := r.field("port"); text != "" {
		port, err := strconv.ParseUint(text, 10, 16)
		if err != nil || port == 0 {
			return nil, fmt.Errorf("%w: port %.20q must be a number from 1 to 65535", identity.ErrInvalid, text)
		}
		req.Port, ask = uint32(port), append(ask, "--port", text)
	}
	allow := append([]string{"--allow"}, ask...)
	if req.Method != "" || req.Path != "" {
		path, _, _ := strings.Cut(req.Path, "?")
		ask = append(ask, "--method", req.Method, "--path", req.Path)
		allow = append(allow, "--http", req.Method+" "+path)
	}
	res, err := adminv1.NewIntentionsClient(r.conn).ExplainIntention(ctx, req)
	return explanation{res, command("intention explain", ask...), command("intention create", allow...)}, err
}

func loadRule(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	rule, err := adminv1.NewIntentionsClient(r.conn).GetIntention(ctx, &adminv1.IntentionRequest{Id: id})
	return rule, r.whyGone(ctx, "intention", id, err)
}

func loadRuleDelivery(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	res, err := adminv1.NewIntentionsClient(r.conn).IntentionStatus(ctx,
		&adminv1.IntentionStatusRequest{Ids: []string{id}})
	out := ruleDelivery{IntentionStatusResponse: res}
	for _, st := range res.GetStatuses() {
		out.Rules, out.Names = r.ruleNames(ctx, st.BeatenBy), r.agentNames(ctx, st.Waiting)
	}
	return out, err
}

// ruleDelivery has the names of the rules and the agents that a status gives by ID.
type ruleDelivery struct {
	*adminv1.IntentionStatusResponse
	Rules, Names map[string]string
}
