package supervisor

import (
	"encoding/binary"
	"errors"
	"io"

	"github.com/coordd/coordd/leases/clock"
)

// frame is one message between wrapper and supervisor. It is smaller than PIPE_BUF, so writes are
// atomic.
type frame struct {
	kind  kind
	value int64
}

type kind int64

// Requests from the wrapper. EOF on their pipe means that the wrapper has died.
const (
	requestDeadline kind = iota // value: nanoseconds of clock.System
	requestSignal               // value: the signal for the command's process group
	requestArgument             // value: the length of the string that follows; see writeStart
)

// Reports from the supervisor: either a failure to start, or reportStarted and later a final
// report. EOF without a final report means that the supervisor was killed.
const (
	reportStarted     kind = iota // value: the command's PID
	reportStopped                 // the command was stopped; value: the signal
	reportLate                    // not started: the deadline is too close
	reportExecFailed              // not started; value: the errno from exec
	reportSetupFailed             // not started; value: the errno from setup
	reportLingering               // value: a process that has long outlived the command
	reportSurvivor                // value: a process that SIGKILL has not ended
	reportSignaled                // precedes the final report; value: see Result.Signal
	reportCutShort                // precedes the final report; see Result.CutShort
	reportExited                  // all processes have exited; value: the command's wait status
	reportLost                    // like reportExited, but the lease was lost
	reportTimedOut                // like reportExited, but MaxRuntime was reached
)

const frameSize = 16

func (f frame) encode() []byte {
	b := make([]byte, 0, frameSize)
	b = binary.NativeEndian.AppendUint64(b, uint64(f.kind))
	return binary.NativeEndian.AppendUint64(b, uint64(f.value))
}

func (f frame) writeTo(w io.Writer) error {
	_, err := w.Write(f.encode())
	return err
}

func readFrame(r io.Reader) (frame, error) {
	var b [frameSize]byte
	if _, err := io.ReadFull(r, b[:]); err != nil {
		return frame{}, err
	}
	return frame{
		kind:  kind(binary.NativeEndian.Uint64(b[:8])),
		value: int64(binary.NativeEndian.Uint64(b[8:])),
	}, nil
}

// writeStart sends c's directory, path, arguments and deadline. They must not be on the supervisor's command line,
// where a script that looks for a second copy of itself would find them.
func writeStart(w io.Writer, c Command) error {
	var b []byte
	for _, arg := range append([]string{c.Dir, c.Path}, c.Args...) {
		b = append(b, frame{requestArgument, int64(len(arg))}.encode()...)
		b = append(b, arg...)
	}
	b = append(b, frame{requestDeadline, int64(c.Deadline)}.encode()...)

	_, err := w.Write(b)
	return err
}

// readStart returns the fields that writeStart has sent.
func readStart(r io.Reader) (Command, error) {
	var args []string
	for {
		f, err := readFrame(r)
		if err != nil {
			return Command{}, err
		}

		if f.kind == requestDeadline && len(args) >= 2 {
			return Command{Dir: args[0], Path: args[1], Args: args[2:], Deadline: clock.Instant(f.value)}, nil
		}
		if f.kind != requestArgument {
			return Command{}, errors.New("unexpected request before the start")
		}

		arg := make([]byte, f.value)
		if _, err := io.ReadFull(r, arg); err != nil {
			return Command{}, err
		}
		args = append(args, string(arg))
	}
}
