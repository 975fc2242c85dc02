package intentions

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

const (
	maxExplained    = 100 // rules in one explanation
	maxQueryHeaders = 64
	maxQueryBytes   = 16 << 10 // of the method, the path and the headers together
)

// The parts of near misses by name, which package intention does not consider.
const (
	reversed    intention.Part = "reversed"
	otherSource intention.Part = "other-source"
	tooWide     intention.Part = "too-wide" // see mesh.CountsOutside
)

// perPort is the verdict of a query without a port whose answer depends on it.
const perPort = "per-port"

// ExplainIntention decides a connection or request as a proxy would now.
func (s *Service) ExplainIntention(ctx context.Context,
	req *adminv1.ExplainIntentionRequest) (*adminv1.ExplainIntentionResponse, error) {
	q, err := s.parseQuery(req)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", identity.ErrInvalid, err)
	}
	now, rules := s.cfg.Now(), s.cfg.State.IntentionsBetween(q.From, q.To, 0)
	outside := mesh.IsOutside(q.To)
	var ignored []intention.Considered
	if outside {
		q.Request = &intention.Request{} // a proxy parses nothing that goes there
		rules = slices.DeleteFunc(rules, func(r *identity.Intention) bool {
			if !mesh.CountsOutside(r) {
				ignored = append(ignored, intention.Considered{Rule: r, Part: tooWide})
			}
			return !mesh.CountsOutside(r)
		})
	}
	var ports []uint16 // those on which the answer may differ
	if q.Port == 0 {
		for _, r := range rules {
			ports = append(ports, r.Ports...)
		}
		slices.Sort(ports)
		ports = slices.Compact(ports)
	}
	set := intention.NewSet(rules)
	resp := &adminv1.ExplainIntentionResponse{Decision: decideOnPorts(ctx, set, q, ports, now)}
	s.addObstacles(resp, q, now)
	if set.HasShadow() {
		resp.Shadow = decideOnPorts(ctx, enforceAll(rules), q, ports, now)
	}
	d, considered := set.Explain(q, now)
	considered = append(considered, ignored...)
	if outside && d.Rule == nil {
		resp.Warnings = append(resp.Warnings, "even without an intention, a pod in strict mode may reach this "+
			"Service on port 53, or if the pod's annotation "+mesh.AnnotationOutside+" names the Service")
	}
	if d.Rule == nil && resp.Decision.Verdict != perPort {
		considered = append(considered, s.nearMisses(q, now)...)
	}
	for _, c := range considered[:min(len(considered), maxExplained)] {
		if q.Port == 0 && c.Part == intention.OtherPort ||
			resp.Decision.Verdict == perPort && c.Part == intention.Decides {
			c.Part = perPort
		}
		resp.Rules = append(resp.Rules,
			&adminv1.ExplainIntentionResponse_Rule{Part: string(c.Part), Intention: api.IntentionToWire(c.Rule)})
	}
	resp.Omitted = uint32(len(considered) - len(resp.Rules))
	return resp, ctx.Err()
}

func (s *Service) parseQuery(req *adminv1.ExplainIntentionRequest) (intention.Query, error) {
	q := intention.Query{From: req.From, To: req.To, Port: uint16(req.Port)}
	for _, name := range [][2]string{{"from", q.From}, {"to", q.To}} {
		if p, err := identity.ParsePattern(name[1]); err != nil || strings.HasSuffix(string(p), "*") {
			return q, fmt.Errorf("%s %.200q must be the SPIFFE ID of one workload, such as %s/web",
				name[0], name[1], s.cfg.TrustDomain.IDString())
		}
	}
	size, header := len(req.Method)+len(req.Path), http.Header{}
	for _, h := range req.Headers {
		size += len(h.Name) + len(h.Value)
		header.Add(h.Name, strings.Trim(h.Value, " \t"))
	}
	switch {
	case !strings.HasPrefix(q.To, s.cfg.TrustDomain.IDString()+"/"):
		return q, fmt.Errorf("the destination %s is outside trust domain %s. Intentions are enforced at the "+
			"destination, so check them in its trust domain",
			q.To, s.cfg.TrustDomain)
	case req.Port > math.MaxUint16:
		return q, fmt.Errorf("port %d must be between 1 and 65535", req.Port)
	case size > maxQueryBytes || len(req.Headers) > maxQueryHeaders:
		return q, fmt.Errorf("the HTTP request is too large (the limits are %d headers and %d bytes)",
			maxQueryHeaders, maxQueryBytes)
	case size == 0:
		return q, nil
	case req.Method == "" || !strings.HasPrefix(req.Path, "/"):
		return q, errors.New("the HTTP request to check needs both a method and a path that starts with /")
	}
	r := &http.Request{
		ProtoMajor: 1, Method: req.Method, RequestURI: req.Path, Header: header,
		Host: strings.Join(header["Host"], " "), // more than one is malformed
	}
	if header["Host"] == nil {
		r.Host = "unnamed.invalid" // clients send one, and a request without any would match every deny of a host
	}
	if strings.TrimLeft(header.Get("Content-Length"), "0") != "" || header["Transfer-Encoding"] != nil {
		r.ContentLength = -1
	}
	q.Request = new(intention.Normalize(r, ""))
	return q, nil
}

// decideOnPorts returns the query's decision if its verdict holds on the other ports too, and else perPort.
func decideOnPorts(ctx context.Context, set *intention.Set, q intention.Query, ports []uint16,
	now time.Time) *adminv1.ExplainIntentionResponse_Decision {
	d := set.Decide(q, now)
	for _, q.Port = range ports {
		if other := set.Decide(q, now); other.Verdict != d.Verdict || ctx.Err() != nil {
			return &adminv1.ExplainIntentionResponse_Decision{
				Verdict: perPort,
				Reason: fmt.Sprintf("%s on port %d, and %s on ports that no intention names",
					other.Verdict, q.Port, d.Verdict),
			}
		}
	}
	return &adminv1.ExplainIntentionResponse_Decision{Verdict: d.Verdict.String(), Reason: d.Reason, Rule: d.RuleID()}
}

// enforceAll returns the set as it would be if no rule were a shadow. Set.Shadow differs: it serves to count matches.
func enforceAll(rules []*identity.Intention) *intention.Set {
	all := slices.Clone(rules)
	for i, r := range all {
		if r.Shadow {
			all[i] = new(*r)
			all[i].Shadow = false
		}
	}
	return intention.NewSet(all)
}

// nearMisses finds the allows that may have been meant for the query: those in the opposite direction, and those to
// the destination whose sources are spelled most like the caller.
func (s *Service) nearMisses(q intention.Query, now time.Time) (out []intention.Considered) {
	add := func(part intention.Part, rules []*identity.Intention) {
		rules = slices.DeleteFunc(rules, func(r *identity.Intention) bool {
			return r.Action != identity.Allow || r.Expired(now) || r.From.Matches(q.From) && r.To.Matches(q.To) ||
				mesh.IsOutside(q.To) && !mesh.CountsOutside(r) ||
				slices.Contains(out, intention.Considered{Rule: r, Part: reversed})
		})
		slices.SortStableFunc(rules, func(a, b *identity.Intention) int {
			return commonPrefix(string(b.From), q.From) - commonPrefix(string(a.From), q.From)
		})
		for _, r := range rules[:min(len(rules), maxNamed)] {
			out = append(out, intention.Considered{Rule: r, Part: part})
		}
	}
	add(reversed, s.cfg.State.IntentionsBetween(q.To, q.From, maxCompared))
	add(otherSource, s.cfg.State.IntentionsTo(q.To))
	return out
}

func commonPrefix(a, b string) (n int) {
	for n < len(a) && n < len(b) && a[n] == b[n] {
		n++
	}
	return n
}

// maxCompared is how many rules of each pair of patterns an explanation considers for the opposite direction.
const maxCompared = 1000
