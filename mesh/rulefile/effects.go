package rulefile

import (
	"context"
	"errors"
	"io"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
)

// Judge asks a member what each step does, given all the others, and sets the steps' Effects.
func Judge(ctx context.Context, c adminv1.PreviewClient, steps []Step) error {
	if len(steps) == 0 {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.ChangeIntentions(ctx)
	if err != nil {
		return err
	}
	for i := 0; i < len(steps) && err == nil; i++ {
		if s := steps[i]; s.New != nil {
			err = stream.Send(&adminv1.IntentionChange{Put: api.IntentionToWire(s.New)})
		} else {
			err = stream.Send(&adminv1.IntentionChange{DeleteId: s.Old.ID})
		}
	}
	if err == nil {
		err = stream.CloseSend()
	} else if errors.Is(err, io.EOF) {
		err = nil // the member has ended the call, and Recv says why
	}
	for i := 0; i < len(steps) && err == nil; i++ {
		steps[i].Effects, err = stream.Recv()
	}
	return err
}
