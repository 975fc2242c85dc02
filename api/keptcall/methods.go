package keptcall

import (
	"context"

	"google.golang.org/grpc"

	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
)

// Client makes the calls that members also serve on streams, with the results of calls. Members keep streams only for
// agents, so a caller without a certificate must not use it. The zero value is ready, and safe for concurrent use.
type Client struct{ x509, jwt, secrets streams }

// Workload returns a client of the member at conn. Requests with call options are calls.
func (c *Client) Workload(conn grpc.ClientConnInterface) workloadv1.WorkloadClient {
	return &workload{workloadv1.NewWorkloadClient(conn), c, conn}
}

type workload struct {
	workloadv1.WorkloadClient
	of   *Client
	conn grpc.ClientConnInterface
}

// IssueX509 asks for X.509-SVIDs.
func (w *workload) IssueX509(ctx context.Context, req *workloadv1.IssueX509Request,
	opts ...grpc.CallOption) (*workloadv1.IssueX509Response, error) {
	if len(opts) == 0 {
		var answer workloadv1.StreamX509Response
		if err := w.of.x509.try(ctx, w.conn, workloadv1.Workload_StreamX509_FullMethodName,
			&workloadv1.StreamX509Request{Issue: req, TimeoutMs: timeoutOf(ctx)}, &answer); err != errCall {
			return asCall(answer.Issue, err)
		}
	}
	return w.WorkloadClient.IssueX509(ctx, req, opts...)
}

// IssueJWT asks for JWT-SVIDs.
func (w *workload) IssueJWT(ctx context.Context, req *workloadv1.IssueJWTRequest,
	opts ...grpc.CallOption) (*workloadv1.IssueJWTResponse, error) {
	if len(opts) == 0 {
		var answer workloadv1.StreamJWTResponse
		if err := w.of.jwt.try(ctx, w.conn, workloadv1.Workload_StreamJWT_FullMethodName,
			&workloadv1.StreamJWTRequest{Issue: req, TimeoutMs: timeoutOf(ctx)}, &answer); err != errCall {
			return asCall(answer.Issue, err)
		}
	}
	return w.WorkloadClient.IssueJWT(ctx, req, opts...)
}

// ReadSecret asks for a secret.
func (c *Client) ReadSecret(ctx context.Context, conn grpc.ClientConnInterface,
	req *secretv1.ReadSecretRequest) (*secretv1.ReadSecretResponse, error) {
	var answer secretv1.ReadSecretsResponse
	err := c.secrets.try(ctx, conn, secretv1.Broker_ReadSecrets_FullMethodName,
		&secretv1.ReadSecretsRequest{Read: req, TimeoutMs: timeoutOf(ctx)}, &answer)
	if err == errCall {
		return secretv1.NewBrokerClient(conn).ReadSecret(ctx, req)
	}
	return asCall(answer.Read, err)
}

// asCall returns either a response or an error, as a call does. A missing response counts as an empty one.
func asCall[Resp any](resp *Resp, err error) (*Resp, error) {
	switch {
	case err != nil:
		return nil, err
	case resp == nil:
		return new(Resp), nil
	}
	return resp, nil
}
