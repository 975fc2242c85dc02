package rpc

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	downstreamv1 "countersign.io/countersign/api/downstream/v1"
	nodev1 "countersign.io/countersign/api/node/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/identity"
)

// Work is something that is timed.
type Work uint8

// The interceptors time the first five, and the services the others.
const (
	WorkX509 Work = iota
	WorkJWT
	WorkAgentSVID
	WorkAttestation
	WorkDownstream
	WorkToken
	WorkSecretRead
	WorkDatabaseLogin
	WorkTransit
	// Works is how many there are.
	Works
)

// Result is how a Work ended.
type Result uint8

// The results. A refusal is a decision against the caller; a failure is this member's inability to decide or to act.
const (
	ResultOK Result = iota
	ResultRefused
	ResultFailed
)

// Timer is told each finished Work, with the ID of its call. It must be safe for concurrent use and must not wait.
type Timer func(w Work, r Result, took time.Duration, request string)

// Timed reports a Work of the current call that began at start and has just ended with err.
func (s *Server) Timed(ctx context.Context, w Work, start time.Time, err error) {
	if s.cfg.Timer == nil {
		return
	}
	request := ""
	if a, ok := ctx.Value(auditKey{}).(*callRecord); ok {
		request = a.request
	}
	s.timed(w, codeOf(err), time.Since(start), request)
}

func (s *Server) timed(w Work, code codes.Code, took time.Duration, request string) {
	r := ResultRefused
	switch code {
	case codes.OK:
		r = ResultOK
	case codes.Canceled:
		return // the caller went away, which says nothing about this member
	case codes.Internal, codes.Unavailable, codes.DeadlineExceeded, codes.Unknown:
		r = ResultFailed
	}
	s.cfg.Timer(w, r, took, request)
}

func codeOf(err error) codes.Code {
	if done, ok := err.(reported); ok {
		err = done.error
	}
	return api.Code(err)
}

// timeCall reports a call, if its method is one that is timed. The wait for limits and for the leader counts too.
func (s *Server) timeCall(a *callRecord, who Caller, method string, start time.Time, req, resp any, err error) {
	if s.cfg.Timer == nil {
		return
	}
	switch method {
	case workloadv1.Workload_IssueX509_FullMethodName:
		s.timeBatch(a, who, time.Since(start), req, resp, err)
	case adminv1.Mint_MintX509_FullMethodName:
		s.timed(WorkX509, codeOf(err), time.Since(start), a.request)
	case workloadv1.Workload_IssueJWT_FullMethodName:
		batch, _ := req.(*workloadv1.IssueJWTRequest)
		more := len(batch.GetMore())
		if err == nil {
			answer, _ := resp.(*workloadv1.IssueJWTResponse)
			more = len(answer.GetMore()) // the agent repeats the others, and they are counted then
		}
		s.timeEach(a, who, WorkJWT, 1+more, time.Since(start), err)
	case adminv1.Mint_MintJWT_FullMethodName:
		s.timed(WorkJWT, codeOf(err), time.Since(start), a.request)
	case nodev1.Node_Renew_FullMethodName:
		s.timed(WorkAgentSVID, codeOf(err), time.Since(start), a.request)
	case downstreamv1.Downstream_Sign_FullMethodName:
		s.timed(WorkDownstream, codeOf(err), time.Since(start), a.request)
	case nodev1.Node_Attest_FullMethodName:
		s.timed(WorkAttestation, codeOf(err), time.Since(start), a.request)
	}
}

// timeBatch reports each request of a batch: it has an outcome of its own, and its workload waits for the whole batch.
func (s *Server) timeBatch(a *callRecord, who Caller, took time.Duration, req, resp any, err error) {
	if err == nil {
		answer, _ := resp.(*workloadv1.IssueX509Response)
		for _, r := range answer.GetResults() {
			s.timed(WorkX509, codes.Code(r.GetError().GetCode()), took, a.request)
		}
		return
	}
	batch, _ := req.(*workloadv1.IssueX509Request)
	s.timeEach(a, who, WorkX509, len(batch.GetRequests()), took, err)
}

// timeEach reports one outcome for the n requests of a call. Only an agent's call counts as more than one.
func (s *Server) timeEach(a *callRecord, who Caller, w Work, n int, took time.Duration, err error) {
	if who.Kind != Agent {
		n = 1
	}
	for range min(max(n, 1), identity.MaxBatch) {
		s.timed(w, codeOf(err), took, a.request)
	}
}

// CountReason counts why a request was refused. Report does that for gRPC; other ports call it themselves.
func (s *Server) CountReason(err error) {
	code := api.Code(err)
	if code == codes.OK || code == codes.Canceled {
		return
	}
	why, ok := identity.RefusalOf(err)
	if !ok {
		why = generalReason(code)
	}
	s.byReason[why].Add(1)
}

func generalReason(code codes.Code) identity.Refusal {
	switch code {
	case codes.InvalidArgument, codes.OutOfRange, codes.Unimplemented:
		return identity.RefusedInvalid
	case codes.Unauthenticated:
		return identity.RefusedUnauthenticated
	case codes.PermissionDenied:
		return identity.RefusedDenied
	case codes.NotFound:
		return identity.RefusedNotFound
	case codes.AlreadyExists, codes.FailedPrecondition, codes.Aborted:
		return identity.RefusedConflict
	case codes.ResourceExhausted:
		return identity.RefusedLimit
	case codes.Unavailable, codes.DeadlineExceeded:
		return identity.RefusedUnavailable
	}
	return identity.RefusedInternal
}

// Reasons returns how many requests of this run were refused for each reason.
func (s *Server) Reasons() (out [identity.Refusals]uint64) {
	for i := range out {
		out[i] = s.byReason[i].Load()
	}
	return out
}
