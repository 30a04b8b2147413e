category: job
