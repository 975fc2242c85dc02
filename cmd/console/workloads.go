package console

import (
	"context"
	"html/template"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

type workloadList struct {
	*adminv1.ListWorkloadsResponse
	Pager pager
}

func loadAgentWorkloads(ctx context.Context, r request) (any, error) {
	id, err := r.named("id")
	if err != nil {
		return nil, err
	}
	skip, _ := strconv.ParseUint(r.field("skip"), 10, 31) // anything else is the first page
	res, err := adminv1.NewLiveClient(r.conn).ListWorkloads(ctx,
		&adminv1.ListWorkloadsRequest{Agent: id, Skip: uint32(skip), Limit: pageRows})
	next := ""
	if end := skip + uint64(len(res.GetWorkloads())); end < uint64(res.GetTotal()) {
		next = strconv.FormatUint(end, 10)
	}
	return workloadList{res, r.pager("agent", "skip", next)}, err
}

// workloadName calls a workload by its pod, or else by its unit, program and user.
func workloadName(selectors []string) string {
	value := func(name string) string {
		if i := slices.IndexFunc(selectors, func(s string) bool { return strings.HasPrefix(s, name+":") }); i >= 0 {
			return identity.Selector(selectors[i]).Value()
		}
		return ""
	}
	if pod := value("k8s:pod-name"); pod != "" {
		return "pod " + value("k8s:ns") + "/" + pod
	}
	if provider := value(identity.SelectorProvider); provider != "" {
		return "a token of " + provider
	}
	name := "a process"
	if unit := value("systemd:unit"); unit != "" {
		name = "unit " + unit
	} else if program := value("unix:path"); program != "" {
		name = path.Base(program)
	}
	if user := value("unix:user"); user != "" && user != identity.UnknownName {
		return name + " of user " + user
	} else if uid := value("unix:uid"); uid != "" {
		return name + " of uid " + uid
	}
	return name
}

// explainLink returns the page that compares these selectors with the entries.
func explainLink(selectors []string) string {
	return "explain?" + url.Values{"selector": selectors}.Encode()
}

type nearestEntries struct {
	*adminv1.ExplainEntriesResponse
	Command template.HTML
}

func loadNearestEntries(ctx context.Context, r request) (any, error) {
	req := &adminv1.ExplainEntriesRequest{Pod: r.field("pod"), RequestId: r.field("request")}
	var flags []string
	if req.Pod != "" {
		flags = append(flags, "--pod", req.Pod)
	}
	if req.RequestId != "" {
		flags = append(flags, "--request", req.RequestId)
	}
	for _, s := range r.query["selector"] {
		req.Selectors, flags = append(req.Selectors, strings.ToValidUTF8(s, "\uFFFD")), append(flags, "--selector", s)
	}
	if len(flags) == 0 { // the form is empty
		return nearestEntries{&adminv1.ExplainEntriesResponse{}, command("entry explain")}, nil
	}
	res, err := adminv1.NewLiveClient(r.conn).ExplainEntries(ctx, req)
	return nearestEntries{res, command("entry explain", flags...)}, err
}
