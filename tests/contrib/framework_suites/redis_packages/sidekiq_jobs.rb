# The job of `jobs.py` for Sidekiq. As a program, this schedules one for each number on its input.
require "sidekiq"

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  def perform(number, payload)
    raise "the payload has changed" unless payload == ENV["PAYLOAD"]
    if number.zero? && !File.exist?("failed")
      File.write("failed", "")
      raise "the first attempt fails"
    end
    File.write("recorded", "#{number}\n", mode: "a")
  end
end

if __FILE__ == $PROGRAM_NAME
  $stdout.sync = true
  $stdin.each_line do |line|
    Job.perform_in(1, line.to_i, ENV["PAYLOAD"])
    puts "sent"
  end
end
