package issuance

import (
	"time"

	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/server/rpc"
)

// StreamX509 serves each message as a call of IssueX509.
func (s *Service) StreamX509(stream workloadv1.Workload_StreamX509Server) error {
	return rpc.ServeKept(s.cfg.RPC, stream, workloadv1.Workload_IssueX509_FullMethodName, s.IssueX509,
		func(resp *workloadv1.IssueX509Response, request string) *workloadv1.StreamX509Response {
			return &workloadv1.StreamX509Response{Issue: resp, RequestId: request}
		},
		func(m *workloadv1.StreamX509Request) (*workloadv1.IssueX509Request, time.Duration) {
			return m.Issue, time.Duration(m.TimeoutMs) * time.Millisecond
		})
}

// StreamJWT serves each message as a call of IssueJWT.
func (s *Service) StreamJWT(stream workloadv1.Workload_StreamJWTServer) error {
	return rpc.ServeKept(s.cfg.RPC, stream, workloadv1.Workload_IssueJWT_FullMethodName, s.IssueJWT,
		func(resp *workloadv1.IssueJWTResponse, request string) *workloadv1.StreamJWTResponse {
			return &workloadv1.StreamJWTResponse{Issue: resp, RequestId: request}
		},
		func(m *workloadv1.StreamJWTRequest) (*workloadv1.IssueJWTRequest, time.Duration) {
			return m.Issue, time.Duration(m.TimeoutMs) * time.Millisecond
		})
}
